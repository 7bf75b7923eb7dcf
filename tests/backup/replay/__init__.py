"""The download of a snapshot, and the replay of the log after it."""
