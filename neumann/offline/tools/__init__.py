"""Import and export of rows, and offline checks of a data directory.

export_rows.py      writes rows as JSON Lines or CSV
export_sources.py   where exported rows come from, and their remaining time to live
import_rows.py      writes records in batches, with counts and warnings
import_spool.py     keeps the packed rows until the file is checked, and finds duplicates
import_reader.py    decodes a file into records; import_csv.py does so for CSV
import_records.py   what both readers share
csv_header.py       finds the header and the delimiter of a CSV file
csv_rows.py         splits CSV into rows
csv_columns.py      infers which CSV columns are text
csv_values.py       parses one CSV cell
journal.py          the undo file of a revert
list_jobs.py        lists the jobs of the queues by their state
store_files.py      reads every acknowledged row of a store from its files
script_access.py    decides whether a command may open a stopped store
streams.py          the files, pipes and devices that a user names
inspect.py          decodes one file for display
verify_directory.py reads every byte of a data directory
verify_state.py     compares a state with a reference that was kept elsewhere
"""
