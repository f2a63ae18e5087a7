"""CPU time and memory of processes, from /proc."""
import os
import pathlib
import time

TICK = os.sysconf("SC_CLK_TCK")


def own_cpu(pid):
    """CPU seconds of a process, with its ended threads. The ticks of stat are too coarse for a hundred mostly idle children."""
    # The result of clock_getcpuclockid(3), which Python lacks.
    return time.clock_gettime(~int(pid) << 3 | 2)


def processes():
    """Returns parent and CPU seconds of every process, including children that it has waited for."""
    table = {}
    for path in pathlib.Path("/proc").glob("[0-9]*"):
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
    total = 0
    for pid in members(roots, processes()):
        try:
            lines = pathlib.Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
        except OSError:
            continue
        total += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return total
