"""Logging, shell commands and polling for the fault tests."""

import http.client
import os
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

# Multiplies every timeout, for a busy machine.
PATIENCE = float(os.environ.get("PATIENCE", "1"))
STARTED = time.monotonic()
# The errors of a request to a cluster that is failing.
REQUEST_ERRORS = (OSError, ValueError, LookupError, http.client.HTTPException)


class CommandFailed(OSError):
    """A shell command failed or timed out."""


def log(*words: object) -> None:
    print(f"{time.monotonic() - STARTED:5.0f}", *words, flush=True)


def shell(script: str, stdin: str = "", prefix: Sequence[str] = (), timeout: float = 90) -> str:
    """Runs a script, and returns its output."""
    command = [*prefix, "sh", "-ec", script]
    try:
        result = subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=timeout * PATIENCE
        )
    except subprocess.TimeoutExpired as error:
        raise CommandFailed(f"{script}: timed out") from error

    if result.returncode != 0:
        raise CommandFailed(f"{script}: {result.stdout}{result.stderr}")
    return result.stdout.strip()


def attempt(work: Callable[[], T]) -> T | None:
    """The result of work that is allowed to fail."""
    try:
        return work()
    except REQUEST_ERRORS:
        return None


def retry(work: Callable[[], T], seconds: float = 90) -> T:
    """Repeats work until it does not fail. Raises its last error after the timeout."""
    deadline = time.monotonic() + seconds * PATIENCE
    while True:
        try:
            return work()
        except REQUEST_ERRORS:
            if time.monotonic() > deadline:
                raise
        time.sleep(1)


def wait_until(what: str, condition: Callable[[], object], seconds: float = 90) -> None:
    def check() -> None:
        if not condition():
            raise TimeoutError(f"timed out waiting until {what}")

    retry(check, seconds)


def first_child(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])


def command_lines(marker: str) -> dict[int, str]:
    """The processes whose command lines contain a marker."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        line = attempt((process / "cmdline").read_text) or ""
        if marker in line:
            found[int(process.name)] = line
    return found
