"""Measures what one step costs: CPU time and memory of pgbalancer and of a tool, and how long another client has to wait."""
import contextlib
import dataclasses
import pathlib
import threading
import time

from accounts import cpu_of, family, kibibytes, processes

from .instance import FAILURES

# Seconds between two requests of the other client.
PROBE_PERIOD = 0.02


@dataclasses.dataclass
class Usage:
    seconds: float = 0
    cpu_ms: float = 0
    mb: float = 0
    stall_ms: float = 0
    tool_cpu_ms: float = 0
    tool_mb: float = 0
    failure: str = ""
    has_timed_out: bool = False

    def best(self, other):
        """Returns the lower of each figure of two rounds, because noise only adds to them. A failure of either round stays."""
        figures = {field.name: min(getattr(self, field.name), getattr(other, field.name))
                   for field in dataclasses.fields(self) if field.type is float}
        return Usage(**figures, failure=self.failure or other.failure)


@contextlib.contextmanager
def watching_stalls(instance, usage):
    """Lets another client send requests that need no server, and records the most CPU time that a worker has used during one of them."""
    has_ended, bystander, workers = threading.Event(), instance.bystander, instance.workers

    def probe():
        try:
            while bystander and not has_ended.wait(PROBE_PERIOD):
                before = cpu_of(workers)
                bystander.sql("SHOW POOL_VERSION")
                usage.stall_ms = max([usage.stall_ms, *(1000 * (used - before[pid]) for pid, used in cpu_of(before).items())])
        except FAILURES as error:
            usage.failure = usage.failure or f"another client: {error!r}"

    thread = threading.Thread(target=probe)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def cpu_ms(pids):
    return 1000 * sum(seconds for _, seconds in processes(pids).values())


def peak_kibibytes(pid):
    """Returns the proportional set size, plus what the process has given back since its peak."""
    return kibibytes(pid, "smaps_rollup", "Pss") + kibibytes(pid, "status", "VmHWM") - kibibytes(pid, "status", "VmRSS")


def measure_step(instance, action, idle):
    """Runs an action, which returns the CPU time and the memory of its tool if it has one.

    The checks of the servers and the other client cost CPU time for as long as the step lasts, even if only PostgreSQL is slow.
    So the rate that `idle` shows for a step without work is subtracted.
    """
    usage, pids = Usage(), family(instance.roots)
    for pid in pids:
        with contextlib.suppress(OSError):
            # Resets VmHWM; see proc_pid_clear_refs(5).
            pathlib.Path(f"/proc/{pid}/clear_refs").write_text("5")
    before, began = cpu_ms(pids), time.monotonic()
    with watching_stalls(instance, usage):
        try:
            usage.tool_cpu_ms, usage.tool_mb = action() or (0, 0)
        except FAILURES as error:
            usage.failure, usage.has_timed_out = repr(error), isinstance(error, TimeoutError)
    pids = family(instance.roots)
    usage.seconds = time.monotonic() - began
    usage.cpu_ms = max(cpu_ms(pids) - before - idle.cpu_ms * usage.seconds / idle.seconds, 0)
    usage.mb = sum(map(peak_kibibytes, pids)) / 1024
    return usage
