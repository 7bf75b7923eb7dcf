"""A replica: what happens to every write, from the client's bytes to a row and the archive.

Start with replica.py, which joins the components and enforces the order of durability.

Writes and reads:
    proposer.py        turns client commands into frames
    log_time.py        chooses the timestamp of the next frame
    peers.py           sends and receives the messages of other members
    leader_traffic.py  counts the bytes from the leader as heartbeats
    durability.py      writes and syncs the vote and the log
    sync_mark.py       records how far the log is durable
    applier.py         applies committed frames and replies to clients
    flush_limits.py    decides when writes and applying wait for a slow flush
    reader.py          serves linearizable and stale reads
    responses.py       delivers responses

What a leader does automatically:
    leader.py          proposes markers for snapshots and seals
    membership.py      adds, replaces and promotes members
    expiry.py          deletes expired rows; ages.py and clock_readings.py measure their age
    stalls.py          detects that the leader makes no progress

Starting:
    opening.py         opens a data directory and checks it
    core_setup.py      creates the Raft core
    commit_note.py     notes the commit index at a stop, so that stale reads do not go back after a start
    expiry_note.py     notes the rows that expire first, so that a start need not read all of them

Shared by the components:
    context.py         their state, and their interface to the replica
    waiters.py         wakes the tasks that wait for a state of the replica
    metrics.py         what they count
    load.py            estimates how busy clients keep the replica
    archive_lag.py     measures how far the archive is behind the log
    gap_note.py        reads the note of an open gap in the archive that an earlier release has left

Sub-packages:
    archive/           the leader's side of the archive
    reclaiming/        frees disk space
    indexing/          the indexes of `find`
    changes/           the recent changes, for watches and transactions
    files/             snapshots, the retention of the log, scrub and repair
    reports/           what the other nodes have reported
"""
