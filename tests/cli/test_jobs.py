"""neumann-admin jobs."""

import json

import pytest

import neumann.sync
from neumann.errors import BadInput, ConditionFailed, Unavailable
from tests.support.cluster import Cluster


def add_failed(queue, value):
    job_id = queue.put(value)
    with pytest.raises(KeyError), queue.take(attempts_max=1):
        raise KeyError
    return job_id


def test_an_embedded_store_while_it_runs_and_after_it_has_stopped(admin, tmp_path):
    def jobs(*words):
        return admin("jobs", *words, "--data-dir", tmp_path / "data")

    assert jobs().code == Unavailable.exit_code
    with neumann.sync.open(tmp_path / "data", shared=True) as db:
        mail = db.queue("mail")
        ids = [add_failed(mail, number) for number in range(4)]
        other = add_failed(db.queue("mail2"), b"\xff")
        assert jobs().out.splitlines()[1].split() == ["mail", "0", "0", "0", "4", "-"]
        assert {line.split("\t")[1] for line in jobs("mail", "--failed").out.splitlines()} == set(ids)
        assert len(jobs("--failed", "--limit", 2).out.splitlines()) == 2

        assert jobs("mail", "--discard", ids[0], "--discard", other).code == ConditionFailed.exit_code
        assert jobs("mail", "--discard", "").code == ConditionFailed.exit_code
        for refused in (["--retry-all"], ["mail", "--discard-all"], ["mail", "--failed", "--retry-all"]):
            assert jobs(*refused).code == BadInput.exit_code
        assert mail.counts().failed == 4

        assert jobs("mail", "--retry", ids[0], "--format=json").json == {"retried": 1}
        assert jobs("mail", "--discard", ids[1], "--format=json").json == {"discarded": 1}
        assert jobs("mail", "--discard-all", "--yes", "--format=json").json == {"discarded": 2}
        assert [job.id for job in mail.jobs("waiting")] == [ids[0]]

    queues = jobs("--format=json").json["queues"]
    assert [(counts["waiting"], counts["failed"]) for counts in queues] == [(1, 0), (0, 1)]
    assert jobs("--failed", "--format=json").json["id"] == other
    assert jobs("mail2", "--retry-all").code == Unavailable.exit_code


def test_a_server(tmp_path):
    with Cluster(tmp_path, ids=["n1"]) as cluster:
        cluster.start("--bootstrap")
        with neumann.sync.connect(cluster.contact, **cluster.access) as db:
            add_failed(db.queue("mail"), 1)
        cluster["n1"].must_admin("jobs", "mail", "--retry-all")
        [counts] = json.loads(cluster["n1"].must_admin("jobs", "--format=json"))["queues"]
        assert (counts["queue"], counts["waiting"], counts["failed"]) == ("mail", 1, 0)
