"""`Turns` lets threads take turns at updating a row, with one mutex for each row."""

import gc
import itertools
import sys

from neumann.env.turns import Turns


def test_ctrl_c_reaches_the_caller_at_each_step_of_a_turn():
    """Raise KeyboardInterrupt at the first function call of a turn, then at the second, and so on.

    The loop ends with the first turn that completes, which must have had fewer calls than `step`.
    """

    def interrupt(_frame, event, _argument):
        nonlocal calls_left
        if event == "call":
            calls_left -= 1
            if not calls_left:
                raise KeyboardInterrupt

    for step in itertools.count(1):
        gc.collect(0)  # No finalizer of another test may run during the turn.
        turns = Turns()
        calls_left = step

        try:
            sys.setprofile(interrupt)
            with turns.turn("row"):
                pass
        except KeyboardInterrupt:
            continue
        finally:
            sys.setprofile(None)

        assert calls_left, "the interrupt was swallowed"
        assert not turns._mutexes
        return
