"""Runs a test that is written for the sync API against the async API.

conftest.py opens each async store through `Driver.call`, which returns a blocking proxy of it. The tables,
queues, iterators and context managers that the proxy returns are wrapped likewise. This shares no code with
`neumann.sync`. Each call runs in an event loop, as an async application would make it.
"""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import AbstractAsyncContextManager, contextmanager

import neumann

INTERFACES = (
    neumann.Store,
    neumann.Table,
    neumann.Queue,
    neumann.Transaction,
    neumann.TransactionTable,
    neumann.TransactionQueue,
)
_TAKES_AN_ASYNC_FUNCTION = {"Store.transact", "Store.lead"}


class Driver:
    """An event loop in a thread. `called` collects the names of the methods that were called through it."""

    def __init__(self):
        self.called = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def close(self):
        self.call(self._loop.shutdown_asyncgens)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def call(self, function, /, *args, **kwargs):
        """Call a function in the event loop, await it if needed, and return its result in blocking form."""

        async def run():
            result = function(*args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        return self._blocking(asyncio.run_coroutine_threadsafe(run(), self._loop).result())

    def asynchronous(self, function):
        """Wrap a test's blocking callback in an async function, which runs it in a thread."""

        async def run(argument):
            return await asyncio.to_thread(function, self._blocking(argument))

        return run

    def _blocking(self, value):
        """Return the blocking form of an async object. Any other value is returned as it is."""
        for interface in INTERFACES:
            if isinstance(value, interface):
                return _Proxy(self, value, interface.__name__)
        if isinstance(value, AsyncIterator):
            return _BlockingIterator(self, value)
        if isinstance(value, AbstractAsyncContextManager):
            return self._blocking_context(value)
        return value

    @contextmanager
    def _blocking_context(self, manager):
        """Turn an async context manager into a blocking one.

        One task runs the whole `async with`, because a lost lock cancels the task that entered it.
        """
        entered = Future()  # The value of `async with ... as`.
        ended = Future()  # The exception of the test's block, or None.

        async def run():
            async with manager as value:
                entered.set_result(value)
                if error := await asyncio.shield(asyncio.wrap_future(ended)):
                    raise error

        task = asyncio.run_coroutine_threadsafe(run(), self._loop)
        wait([entered, task], return_when=FIRST_COMPLETED)
        if not entered.done():
            raise task.exception()

        # Run the test's block, and pass its outcome to the task.
        try:
            yield entered.result()
        except BaseException as error:
            ended.set_result(error)
            if isinstance(error, AssertionError):
                raise  # The task may have ended already, and its error must not hide a failed assertion.
        else:
            ended.set_result(None)
        task.result()


class _Proxy:
    """An object of one of the INTERFACES, whose public methods block and are recorded in `Driver.called`."""

    def __init__(self, driver, target, interface):
        self._driver = driver
        self._target = target
        self._interface = interface

    def __getattr__(self, name):
        assert not name.startswith("_"), "the contract is about the public API"
        attribute = getattr(self._target, name)
        if not callable(attribute):
            return attribute

        method = f"{self._interface}.{name}"

        def call(*args, **kwargs):
            self._driver.called.add(method)
            if method in _TAKES_AN_ASYNC_FUNCTION:
                args = [
                    self._driver.asynchronous(argument) if callable(argument) else argument
                    for argument in args
                ]
            return self._driver.call(attribute, *args, **kwargs)

        return call


class _BlockingIterator(Iterator):
    """A blocking iterator over an async one, such as a scan or a watch."""

    def __init__(self, driver, items):
        self._driver = driver
        self._items = items

    def __next__(self):
        try:
            return self._driver.call(anext, self._items)
        except StopAsyncIteration:
            raise StopIteration from None

    @property
    def cursor(self):
        return self._items.cursor

    def close(self):
        self._driver.call(self._items.aclose)
