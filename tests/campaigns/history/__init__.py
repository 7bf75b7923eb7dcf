"""Records the requests of a cluster's clients as a history, and checks that history for consistency.

It uses no code of the product.
"""
