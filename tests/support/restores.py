"""A restore for tests that run on an event loop."""

from neumann.backup.restore.execute import RestoreReport, execute_plan, query_peers
from neumann.backup.restore.plan import Plan
from neumann.env.interfaces import Env
from neumann.progress import Progress


async def restore(env: Env, plan: Plan, progress: Progress | None = None) -> RestoreReport:
    """Query the peers of the request, then execute the plan, as the command does."""
    peers = {} if plan.request.is_restore_test else plan.request.peers
    replies = await query_peers(env.net, peers, plan.path.cut.history.cluster_id)
    return execute_plan(env, plan, progress, replies)
