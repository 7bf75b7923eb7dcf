"""Import and export of rows as JSON Lines or CSV.

sources.py    where exported rows come from, and their remaining time to live
export.py     rows -> lines
importing.py  records -> batches, with counts and warnings
reading.py    a file as people save it -> text -> records; csv_reading.py does so for CSV
records.py    what both readers return, and the spreadsheet escape
"""
