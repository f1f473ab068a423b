"""Autoscaling: twenty busy engines with the plugin start and stop without a problem in the status, but a killed one is reported."""

from typing import Any

from in_process.fixture_scaling import WORKER_TIMEOUT_SECONDS, ScalingFixture
from processes import wait_until
from script import Script

OLD, NEW, LAST = [f"old{i}" for i in range(10)], [f"new{i}" for i in range(10)], ["last"]

STEPS = Script()
step = STEPS.step


@step("scale-out", "ten engines start", {"problems": [], "engines": OLD})
def _(f: ScalingFixture) -> Any:
    f.start()
    return {"problems": f.problems_during(lambda: f.start_engines(OLD)), "engines": f.engines()}


@step("rollout", "ten others replace them, five at a time", {"problems": [], "engines": NEW})
def _(f: ScalingFixture) -> Any:
    def roll_out() -> None:
        for batch in slice(0, 5), slice(5, 10):
            f.start_engines(NEW[batch])
            f.end_engines(OLD[batch])

    problems = f.problems_during(roll_out)
    return lambda: {"problems": problems, "engines": f.engines()}


@step("scale-in", "all of them get SIGTERM", {"problems": [], "engines": []})
def _(f: ScalingFixture) -> Any:
    problems = f.problems_during(lambda: f.end_engines(NEW))
    return lambda: {"problems": problems + f.problems(), "engines": f.engines()}


@step("killed", "another engine starts, and gets SIGKILL after its first heartbeat", {"problems": ["worker_expired"], "engines": []})
def _(f: ScalingFixture) -> Any:
    f.start_engines(LAST)
    f.wait_heartbeat(*LAST)
    f.end_engines(LAST, "SIGKILL")
    wait_until("the engine expires", lambda: not f.engines(), WORKER_TIMEOUT_SECONDS + 60, interval=0.5)
    return {"problems": f.problems(), "engines": f.engines()}
