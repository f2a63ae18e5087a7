"""CPU time and memory of processes, from /proc."""
import contextlib
import os
import pathlib
import time

TICK = os.sysconf("SC_CLK_TCK")


def own_cpu(pid):
    """CPU seconds of a process, with its ended threads. The ticks of stat are too coarse for a hundred mostly idle children."""
    # The result of clock_getcpuclockid(3), which Python lacks.
    return time.clock_gettime(~int(pid) << 3 | 2)


def processes(pids=None):
    """Returns parent and CPU seconds of these or all processes, including children that they have waited for."""
    table, proc = {}, pathlib.Path("/proc")
    for path in proc.glob("[0-9]*") if pids is None else (proc / str(pid) for pid in pids):
        try:
            fields = (path / "stat").read_text().rpartition(")")[2].split()
            own = own_cpu(path.name)
        except OSError:
            continue  # The process has ended.
        table[int(path.name)] = (int(fields[1]), own + sum(map(int, fields[13:15])) / TICK)
    return table


def at_work_in(directory):
    """Returns the processes with this working directory, in order of their IDs."""
    found = []
    for path in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            if os.readlink(path / "cwd") == str(directory) and not (path / "stat").read_text().rpartition(")")[2].split()[0] in "ZX":
                found.append(int(path.name))
        except OSError:
            continue
    return sorted(found)


def members(roots, table):
    """Returns these processes and all their descendants."""
    found, grown = set(roots), True
    while grown:
        more = {pid for pid, (parent, _) in table.items() if parent in found} - found
        found |= more
        grown = bool(more)
    return found


def family(roots):
    """Returns the same as `members`, but is faster because it reads nothing about other processes."""
    found = list(roots)
    for pid in found:
        with contextlib.suppress(OSError):
            for path in pathlib.Path(f"/proc/{pid}/task").glob("*/children"):
                found.extend(map(int, path.read_text().split()))
    return found


def cpu(roots):
    """Returns the CPU seconds of these processes and all their descendants."""
    table = processes()
    return sum(table[pid][1] for pid in members(roots, table) if pid in table)


def cpu_of(pids):
    """Returns the CPU seconds of each of these processes. Faster than `processes()` on a machine with
    thousands of them."""
    found = {}
    for pid in pids:
        try:
            found[pid] = own_cpu(pid)
        except OSError:
            continue  # The process has ended.
    return found


def memory(roots):
    """Returns the proportional set size of these processes and all their descendants, in KiB."""
    return sum(kibibytes(pid, "smaps_rollup", "Pss") for pid in members(roots, processes()))


def kibibytes(pid, file, field):
    """Returns a size from a file of a process in /proc, or 0 if the process has ended."""
    try:
        lines = pathlib.Path(f"/proc/{pid}/{file}").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) for line in lines if line.startswith(f"{field}:"))
