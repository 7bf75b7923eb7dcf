"""The history on which the sweeps fail one call."""

from functools import cache

from neumann.backup.files.check_records import READ, Check, write_check
from neumann.backup.files.repository import BACKUP
from neumann.backup.retention.policy import DAY_NS
from neumann.env.files import read_file, write_new
from neumann.storage.wal.segment_file import intact_frames
from tests.campaigns.sweeps.site import Site, restore
from tests.sim.disk import SimDisk
from tests.support.histories import T0, Cluster

DATA = "/old/n1"


@cache
def history():
    """(disk, cluster). Its repository has two timelines, three backups, and a log that ends in a part."""
    site = Site(disk := SimDisk())
    site.location = "/old/repo"
    cluster = Cluster.fresh(disk, "/old", archive="/old/repo/wal")

    def back_up(day):
        cluster.wall_ns = T0 + day * DAY_NS
        cluster.put(f"day {day}", day)
        manifest = cluster.snapshot(backup="/old/repo/snapshots")
        point = str(manifest.history.timeline), manifest.point.index, manifest.time_ns
        passed = Check(manifest.snapshot_id, READ, manifest.time_ns, "", *point)
        site.run(lambda env, repository: write_check(repository, passed))
        if day == 1:
            site.run(
                lambda env, repository: repository.write_record(BACKUP, passed.backup, {"name": "first"})
            )

    back_up(1)
    back_up(5)
    site.run(restore(DATA), now_ns=T0 + 6 * DAY_NS)
    cluster = Cluster.restored(cluster, DATA, cluster.rows)
    back_up(10)
    cluster.put("sealed", 1)
    cluster.seal()
    cluster.put("streamed", 2)
    tail = cluster.log.segments()[-1]
    data = read_file(disk, tail.path)
    write_new(disk, f"/old/repo/wal/{tail.name}.part", data[: intact_frames(data, tail.path).bytes])
    return disk, cluster
