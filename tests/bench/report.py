"""Converts results to Markdown: the tables, and a comparison with the performance targets."""
import statistics

import api
import catalog
import workers
from failover import EVENTS

BULK_NAMES = {"copy-out": "COPY TO", "select": "SELECT", "copy-in": "COPY FROM"}


def medians(cells):
    return {name: [statistics.median(column) for column in zip(*rows)] for name, rows in cells.items() if rows}


def quotient(cells, name, other, column):
    """Returns the median of the ratios of each round, so that changes of the machine's speed cancel out; None
    without data."""
    rounds = [mine[column] / theirs[column] for mine, theirs in zip(cells.get(name, []), cells.get(other, [])) if theirs[column]]
    return statistics.median(rounds) if rounds else None


def ratio(cells, name, other, column):
    found = quotient(cells, name, other, column)
    return "–" if found is None else f"{found:.2f}"


def query_table(title, cells):
    unit = "connection" if title.startswith("connect") else "transaction" if title.startswith(("tpcb", "cache")) else "query"
    lines = [f"\n### {title}\n",
             f"| target | CPU µs a {unit} | to pgbouncer | to pgpool-II | server CPU µs | to direct | to direct-3 | a second | failed |",
             "|---|---|---|---|---|---|---|---|---|"]
    median = medians(cells)
    for name in cells:
        if name not in median:
            lines.append(f"| {name} | not measured | | | | | | | |")
            continue
        own, server, speed, _ = median[name]
        lines.append(f"| {name} | {own:.1f} | {ratio(cells, name, 'pgbouncer', 0)} | {ratio(cells, name, 'pgpool', 0)} "
                     f"| {server:.1f} | {ratio(cells, name, 'direct', 1)} | {ratio(cells, name, 'direct-3', 1)} "
                     f"| {speed:.0f} | {max(row[3] for row in cells[name]):.0f} |")
    return "\n".join(lines)


def bulk_table(kind, cells):
    lines = [f"\n### bulk: {BULK_NAMES[kind]}\n", "| target | CPU ms a MB | to the relay | MB/s |", "|---|---|---|---|"]
    median = medians(cells)
    for name, (own, speed) in median.items():
        lines.append(f"| {name} | {own:.3f} | {ratio(cells, name, 'relay', 0)} | {speed:.0f} |")
    return "\n".join(lines)


def routing_table(mode, cells):
    lines = [f"\n### cost of routing: {mode}, 32 clients\n",
             "| target | CPU µs a query, routed | nothing balanced | ratio |", "|---|---|---|---|"]
    median = medians(cells)
    for routed in [name for name in cells if name.endswith("-routed")]:
        plain = routed.replace("-routed", "-unrouted")
        if routed in median and plain in median:
            lines.append(f"| {routed.removesuffix('-routed')} | {median[routed][0]:.1f} | {median[plain][0]:.1f} "
                         f"| {ratio(cells, routed, plain, 0)} |")
    return "\n".join(lines)


def memory_table(found):
    lines = ["\n### memory\n", "| what | PSS of all processes, MiB |", "|---|---|"]
    for what, kib in found.items():
        lines.append(f"| {what} | {kib / 1024:.1f} |" if kib else f"| {what} | not measured |")
    return "\n".join(lines)


def failover_tables(found):
    lines = []
    for event, cells in found.items():
        lines += [f"\n### {EVENTS[event]}\n",
                  "| target | errors | connections broken | longest time without an answer, s | SQLSTATEs |",
                  "|---|---|---|---|---|"]
        for name, rows in cells.items():
            if not rows:
                lines.append(f"| {name} | does not apply | | | |")
                continue
            numbers = [statistics.median(row[key] for row in rows) for key in ("errors", "broken", "silence")]
            codes = sorted({code for row in rows for code in row["codes"]})
            lines.append(f"| {name} | {numbers[0]:.0f} | {numbers[1]:.0f} | {numbers[2]:.1f} | {' '.join(codes)} |")
    return "\n".join(lines)


def api_tables(found):
    lines = ["\n### REST API response times, 1,000 pooled connections\n",
             "| GET | KB | quiet: p50, ms | p99 | longest | under load: p50, ms | p99 | longest | 200 a second: % of a core |",
             "|---|---|---|---|---|---|---|---|---|"]
    for path, (middle, late, longest, length) in found["quiet"].items():
        load = " | ".join(f"{value:.2f}" for value in found["load"][path][:3])
        name = "baseline server, same size" if path in api.BYTES else path
        lines.append(f"| {name} | {length / 1e3:.1f} | {middle:.2f} | {late:.2f} | {longest:.2f} | {load} | {found['cost'][path][0]:.1f} |")
    for name, (share, pace) in found["cost"].items():
        if not name.startswith("/"):
            lines.append(f"| {name} ({pace:.0f} a second) | | | | | | | | {share:.1f} |")
    lines += ["\n### transactions per second during 200 API requests per second\n",
              "| | median | all rounds |", "|---|---|---|"]
    for name, about in (("without", "no requests"), ("floor", "requests to the baseline server"), ("asked", "requests to the API")):
        values = found["speed"][name]
        lines.append(f"| {about} | {statistics.median(values):.0f} | {', '.join(f'{value:.0f}' for value in values)} |")
    return "\n".join(lines)


def api_reached(found):
    load = {path: late for path, (_, late, *_) in found["load"].items()}
    worst = max(api.PATHS, key=load.get)
    floor = max(load[path] for path in api.BYTES)
    share = found["cost"]["in turns, as a monitor asks"][0]
    # Compare with requests to the baseline server: the cost of the client itself does not count.
    asked, without = (statistics.median(found["speed"][name]) for name in ("asked", "floor"))
    return [("API: p99 of every GET under load", "< 10 ms", f"{load[worst]:.1f} ms ({worst}); baseline {floor:.1f}", load[worst] < 10),
            ("API: 200 requests a second, of a core", "< 5 %", f"{share:.1f} %", share < 5),
            ("API: queries a second during requests, to baseline server", "≥ 0.95", f"{asked / without:.2f}", asked >= without * 0.95)]


def reached(results):
    """Compares the results with the performance targets."""
    rows = []

    def query(what, target, name, other, column, clients, modes, least=False):
        values = []
        for mode in modes:
            for number in clients:
                found = quotient(results.get("queries", {}).get(f"{mode}, {number} clients", {}), name, other, column)
                if found is not None:
                    values.append((f"{mode} {number}", found))
        if values:
            good = all(value >= target if least else value <= target for _, value in values)
            text = ", ".join(f"{label}: {value:.2f}" for label, value in values)
            rows.append((what, f"{'≥' if least else '≤'} {target}", text, good))

    reads, all_clients = ["simple", "extended", "prepared"], [1, 8, 32, 200]
    query("drop-in, CPU to pgpool-II", 0.5, "drop-in", "pgpool", 0, all_clients,
          [*reads, "tpcb", "connect", "connect-scram"])
    query("baseline of a process a client, CPU to pgpool-II", 0.5, "relay-process", "pgpool", 0, all_clients, [*reads, "tpcb"])
    query("sample, CPU to pgbouncer", 1.0, "sample", "pgbouncer", 0, [32, 200], reads)
    query("baseline, three servers, CPU to pgbouncer", 1.0, "relay-3", "pgbouncer", 0, [32, 200], reads)
    query("sample, one server, CPU to pgbouncer", 1.0, "sample-1n", "pgbouncer", 0, [32, 200], reads)
    query("sample, queries a second to pgbouncer", 1.0, "sample", "pgbouncer", 2, [32, 200], reads, least=True)
    query("sample, one server, queries a second to pgbouncer", 1.0, "sample-1n", "pgbouncer", 2, [32, 200], reads, least=True)
    query("a second worker, queries a second to one", 1.0, "sample-2", "sample", 2, [32, 200], reads, least=True)
    query("server CPU to direct, three servers", 1.1, "sample", "direct-3", 1, [32, 200], reads)
    query("server CPU to direct, three servers: drop-in", 1.1, "drop-in", "direct-3", 1, all_clients, reads)
    query("server CPU to direct, three servers: a relay of a process a client", 1.1, "relay-process-3", "direct-3", 1, all_clients, reads)
    query("server CPU to direct, one server", 1.1, "sample-1n", "direct", 1, [32, 200], reads)
    query("server CPU to direct: a relay of a process a client, one server", 1.1, "relay-process", "direct", 1, [32, 200], reads)
    query("connections, CPU to pgbouncer", 2.0, "sample", "pgbouncer", 0, all_clients, ["connect", "connect-scram"])
    query("connections, CPU to pgbouncer: drop-in", 2.0, "drop-in", "pgbouncer", 0, all_clients, ["connect", "connect-scram"])
    for kind, cells in results.get("bulk", {}).items():
        ratios = [(name, quotient(cells, name, "relay", 0)) for name in ("sample", "drop-in")]
        values = [(name, value) for name, value in ratios if value is not None]
        if values:
            rows.append((f"bulk, {BULK_NAMES[kind]}: CPU to the relay", "≤ 1.3",
                         ", ".join(f"{name}: {value:.2f}" for name, value in values),
                         all(value <= 1.3 for _, value in values)))
    for mode, cells in results.get("routing", {}).items():
        for name in ("sample", "drop-in"):
            value = quotient(cells, f"{name}-routed", f"{name}-unrouted", 0)
            if value is not None:
                rows.append((f"routing, {name}, {mode}: CPU to load_balance_mode = off", "≤ 1.1", f"{value:.2f}", value <= 1.1))
    found = results.get("memory", {})
    theirs = found.get("pgpool: 32 children, each has served")
    for what, kib in found.items():
        if what.startswith("drop-in") and kib and theirs:
            rows.append((f"memory of {what}, to pgpool-II's", "≤ 0.33", f"{kib / theirs:.2f}", kib * 3 <= theirs))
        if what.endswith("10000 idle sessions") and kib:
            rows.append((f"memory of {what}", "≤ 100 MiB", f"{kib / 1024:.1f} MiB", kib <= 100 * 1024))
    if "workers" in results:
        rows += workers.reached(results["workers"])
    if "api" in results:
        rows += api_reached(results["api"])
    if "catalog" in results:
        rows += catalog.reached(results["catalog"])
    if not rows:
        return ""
    lines = ["\n## Targets\n", "| what | target | measured | reached |", "|---|---|---|---|"]
    return "\n".join([*lines, *(f"| {what} | {target} | {text} | {'yes' if good else '**no**'} |"
                                for what, target, text, good in rows)])
