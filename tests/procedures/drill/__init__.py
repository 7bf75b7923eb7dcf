"""The drill: a real cluster is loaded, backed up, destroyed and brought back, and each return is checked.

The check uses the drill's own record of what was acknowledged and when (record.py), and never what the
product says about itself. Each procedure of the runbook has a file. The product takes part through its own
commands and admin requests, and through tar, rsync and cp. terminal.py prints these as it runs them.

    RPO   from the last write acknowledged before the loss back to the last one that came back; the loss
          that point-in-time recovery goes back behind is the chosen instant
    RTO   from the first command of the restore until every restored node serves

Run by scripts/drill.
"""
