"""Ages three real nodes by 40 days under the original runbook's jobs, and then runs its three restores.

The jobs use `rsync`, `tar`, `aws` and `find`. lines.py has their commands, and the campaign prints each
deviation from the original with its reason. It steps all clocks and mtimes between the jobs. Rows change and
expire, one node gets an empty disk, one night has no quorum, and the oldest log expires.

After a quiet week on one node, `rsync -av` may copy at most 15 times the rows, and each replay must start at
the nearest snapshot.

`.ci/release campaigns` runs `--short`, which steps a week at a time. With `--release 0.8.0` or `0.9.0`, the
campaign must find the bugs of that release.
"""
