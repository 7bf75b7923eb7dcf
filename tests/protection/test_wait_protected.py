"""The operation behind `Store.wait_protected`, in virtual time."""

from tests.protection.test_simulated import BOTH, simulated


async def step(host, index=0):
    return await host.process.call(host.node.admin.run("wait_protected", index=index))


async def steps(host, reply, count):
    """Repeat the operation as a client does, for half a second each time."""
    for _ in range(count):
        if not (reply := await step(host, reply["index"]))["problem"]:
            return True
    return False


@BOTH
@simulated
async def test_a_follower_confirms_a_write_only_after_the_outage(it, kind):
    storage = await it.start(kind, nodes=3)
    follower = next(host for host in it.world.hosts if host is not it.world.leader())
    storage.is_down = True
    await it.world.write()
    reply = await step(follower)
    assert reply["problem"] and not await steps(follower, reply, 20)
    storage.is_down = False
    assert await steps(follower, reply, 20) and it.is_uploaded()
