"""The parts of the `Codec` in models.py.

schema.py      the fields of a model, whichever library defines it
convert.py     instances to plain values and back, with aliases
restore.py     undoes the changes that a model's own code makes during a read
compare.py     finds where a value that was read differs from the one that was put
search.py      how `find` compares a field
failures.py    describes an error without the value that caused it
"""
