"""Plays all cases of corner_cases/ at once, and records or checks the outcome of each step.

usage: outcomes.py record|replay KUBECONFIG PATTERN

controllers.py compares every field and Event. In these cases most of them depend on who wins a
race, so each step names what is compared, and no difference is accepted.
"""

import importlib
import pkgutil
import re
import sys
import time
import traceback

import corner_cases
import records
from client import PATIENCE
from control_plane import ControlPlane
from controllers import QUIET_RECORDING
from corner_cases.case import CASES, Case, Script, State, View, concurrently

RECORDS = records.HERE / "outcomes"
# How many seconds an outcome must last. Many say that something does not happen. The pause also
# lets the controllers go idle, so that a missed wake-up shows in the next step.
QUIET_REPLAYING = 3


class Recording(Case):
    def play(self, script: Script) -> None:
        self.steps: dict[str, State] = {}
        super().play(script)
        records.write(RECORDS / f"{self.namespace}.txt", self.steps)

    def step(self, name: str, *views: View, delay: int = 0) -> None:
        time.sleep(delay)
        lasting = (state for state, age in self.outcomes(views) if age >= QUIET_RECORDING)
        self.steps[name] = next(lasting)


class Replay(Case):
    def play(self, script: Script) -> None:
        self.steps = records.read(RECORDS / f"{self.namespace}.txt")
        super().play(script)
        assert not self.steps, f"recorded but not played: {list(self.steps)}"

    def step(self, name: str, *views: View, delay: int = 0) -> None:
        recorded = self.steps.pop(name)
        deadline = time.monotonic() + delay + PATIENCE

        for state, age in self.outcomes(views):
            differences = list(records.differences(recorded, state))
            if not differences and age >= QUIET_REPLAYING:
                return
            if differences and time.monotonic() > deadline:
                raise AssertionError("\n".join([f"step `{name}`, upstream => here", *differences]))


def main(mode: str, kubeconfig: str, pattern: str) -> bool:
    for module in pkgutil.iter_modules(corner_cases.__path__):
        importlib.import_module(f"corner_cases.{module.name}")
    chosen = [script for script in CASES if re.fullmatch(pattern, script.__name__)]
    assert chosen, f"no case matches {pattern}"

    players: dict[str, type[Case]] = {"record": Recording, "replay": Replay}
    cluster = ControlPlane(kubeconfig)
    failed = []

    def play(script: Script) -> None:
        name = script.__name__.replace("_", "-")
        try:
            players[mode](cluster, name).play(script)
        except Exception:  # The other cases go on.
            failed.append(f"--- {name}\n{traceback.format_exc(-3)}")

    concurrently(play, chosen)
    print(*failed, f"{len(chosen) - len(failed)} of {len(chosen)} cases passed", sep="\n")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
