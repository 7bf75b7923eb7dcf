"""Defines every byte layout, every file name and every limit of the product.

Only this package lays out what is written to a disk or a socket; docs/internals/format.md describes the same
for readers. Nothing here reads a clock, a file or a socket. Numbers that reach a disk never change. A retired
number stays listed, so that it is never reused.
"""
