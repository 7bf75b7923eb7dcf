"""The drill: load a real cluster, back it up, destroy it and restore it, and check each restore.

The check uses the drill's own record of which writes were acknowledged and when (record.py), never the
product's reports about itself. Each procedure of the runbook has a module with a function `run(stage, row)`.
`stage` holds the cluster and its clients, and `row` is the procedure's line in the result table (stage.py).
The procedures use the product's commands and admin requests, and tar, rsync and cp. terminal.py prints these
as it runs them.

The table has two times for each procedure:

    RPO   from the last write that was restored to the last one that was acknowledged before the loss;
          for point-in-time recovery, the chosen instant counts as the loss
    RTO   from the first command of the restore until every restored node serves

Run by scripts/drill.
"""
