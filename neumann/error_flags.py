"""The keys of an error's `detail` with which one part of neumann tells another how to handle that error.

Keys that describe the error to a user, such as `path` or `reason`, are not listed here. The values never
change, because errors travel between processes of different releases.
"""

# --- calls and processes ---------------------------------------------------------------------------

BUSY = "busy"
"""The admin server has too many connections, and has not read the request."""
REACHED = "reached"
"""A process at the address has reacted since the last dial, so it runs, although the call has failed."""
TRANSIENT = "transient"
"""If true, a helper's job has failed for a reason that says nothing about the node's files."""
UNUSABLE = "unusable"
"""If true, the store is closed or has failed permanently, so a retry cannot succeed."""

# --- the data directory ----------------------------------------------------------------------------

CLEANUP_AT_EXIT = "cleanup_at_exit"
"""Accompanies `LOST_DIRECTORY`: an exiting program has deleted the directory after its last upload."""
HELD_LOCK = "lock"
"""The path of the lock that another user of the data directory holds."""
LOST_DIRECTORY = "lost_directory"
"""The data directory that was deleted, renamed or replaced while its node ran."""
THIS_PROCESS = "this_process"
"""The data directory is already open in this same process."""

# --- the repository --------------------------------------------------------------------------------

END_OF = "end_of"
"""The timeline whose archived log has lost its end."""
FILE_KIND = "file_kind"
"""The kind of a damaged file that an operator can repair, so that it is not a loss of data."""
IN_REPOSITORY = "in_repository"
"""The full storage is the repository, not the disk of a node."""
LAST_UPLOAD_TO = "repository"
"""The repository that a closing store could not upload its last writes to."""
LOST_TIMELINE = "lost_timeline"
"""The later timeline of which only a record or a manifest is left."""
MISSING_BUCKET = "missing_bucket"
"""If true, the bucket itself does not exist."""
MISSING_HISTORY = "missing_history"
"""The name of the history file that the archive lacks."""
OUTAGE = "outage"
"""If true, the repository is unreachable, silent or failing, so the same request may succeed later."""
READ_ERRNO = "errno"
"""The errno with which the read of a record failed. The record may be intact."""
RETIRE = "retire"
"""In a conflict: for each timeline that can be kept, the timelines to retire."""

# --- refused restores and reads of the past --------------------------------------------------------

HAS_LOG = "has_log"
"""Whether an archive that has lost its end has any log left."""
OLDEST = "oldest"
"""The earliest valid index, if the requested time is too early."""
RESTORABLE_INDEX = "restorable_index"
"""The last index before the gap or corruption that blocks `latest`."""
TRUNCATION = "truncation"
"""A description of the segment at which the log stops, if that segment has lost its end."""
