"""Draws the charts, and rewrites the tables of README.md and doc/benchmarks.md, from the results of `scripts/bench --publish`.

A page marks a generated block with the lines <!-- figures: NAME --> and <!-- end -->.
"""
import argparse
import json
import math
import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
RESULTS = ROOT / "doc/benchmarks/results.json"
CHART = ROOT / "doc/benchmarks/applications.svg"
LATENCY_CHART = ROOT / "doc/benchmarks/slow-standby.svg"
PAGES = [ROOT / "README.md", ROOT / "doc/benchmarks.md"]
# The poolers, with the colours of their bars.
POOLERS = {"pgbouncer": "#aab2bd", "pgbalancer": "#2563c9"}
# The targets of the part waits, with their headings.
WAITING = {"direct": "direct", "pgbouncer": "pgbouncer", "pgbalancer": "pgbalancer", "described": "with `describe_from_memory`"}
# Pixels of the chart: its width, the corner of the first bar, the length of the longest one, and the height of an application.
WIDTH, LEFT, TOP, LONGEST, ROW = 600, 104, 92, 430, 48


def table(head, rows):
    lines = ["| " + " | ".join(map(str, row)) + " |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---" + "|--:" * (len(head) - 1) + "|", *lines[1:]])


def percent(share):
    return f"{share * 100:.0f} %"


def by_gain(sites):
    return sorted(sites.items(), key=lambda site: site[1]["to_direct"]["pgbalancer"])


def sites_table(sites):
    return table(["application", "server, direct", *(f"behind {name}" for name in POOLERS), *(f"{name} itself" for name in POOLERS),
                  "statements prepared"],
                 [[title, f"{site['direct_ms']:.1f} ms", *(percent(site["to_direct"][name]) for name in POOLERS),
                   *(f"{site['own_ms'][name]:.1f} ms" for name in POOLERS), percent(site["prepared"])] for title, site in by_gain(sites)])


def waits_table(sites):
    return table(["ms per request (round trips)", *WAITING.values()],
                 [[title, *(f"{site[name]['ms']:.0f} ({site[name]['round_trips']:.0f})" for name in WAITING)] for title, site in sites.items()])


def pages_table(loads):
    def cell(rates, name):
        return f"**{rates[name]:,.0f}**" if rates[name] == max(rates.values()) else f"{rates[name]:,.0f}"

    names = ["direct", *POOLERS]
    return table(["transactions per second", "clients", *names],
                 [[load["load"], load["clients"], *(cell(load["rates"], name) for name in names)] for load in loads])


def own_work_table(loads):
    def pair(load, figure, digits):
        return " / ".join(f"{load[name][figure]:.{digits}f}" for name in POOLERS)

    return table(["pgbouncer / pgbalancer", "servers", "server CPU, ms", "pooler CPU, ms", "logins in a round", "memory, MB"],
                 [[load["load"], load["servers"], pair(load, "server_ms", 2), pair(load, "own_ms", 2), pair(load, "logins", 0),
                   pair(load, "megabytes", 0)] for load in loads.values()])


def stacks_table(requests):
    def joined(values, form):
        return " / ".join(format(value, form) for value in values)

    return table(["request", "round trips, pgbouncer", "round trips", "server CPU", "with checks and replication", "waiting time"],
                 [[title, f"{row['round_trips'][0]:g}", joined(row["round_trips"][1:], "g"),
                   *(joined(row[figure], ".2f") for figure in ("server", "with_checks", "wait"))] for title, row in requests.items()])


def slow_cases_table(figures):
    def cell(figure, name):
        return f"{figure[name]:,.{figure['places']}f}" if name in figure else "–"

    return table(["", *POOLERS], [[title, *(cell(figure, name) for name in POOLERS)] for title, figure in figures.items()])


def peers_table(columns):
    return table(["", *columns], [[title, *(column[title] for column in columns.values())] for title in columns["pgbalancer"]])


def strict_reads_table(modes):
    return table(["`read_after_write`", "reads per second", "share of writes", "reads on standbys"],
                 [[f"`{name}`", f"{mode['rate']:,.0f}", percent(mode["writes"]), percent(mode["on_standbys"])]
                  for name, mode in modes.items()])


def strangers_table(scenes):
    """Also says whether the target is met. The first scene has no strangers."""
    def cell(scene, request):
        failed = scene["failed"][request]
        return f"{scene['longest_ms'][request]:.0f} ms" + (f", **{failed} failed**" if failed else "")

    quiet, *attacks = scenes.values()
    added = max(ms - quiet["longest_ms"][request] for scene in attacks for request, ms in scene["longest_ms"].items())
    is_met = added <= 100 and not any(any(scene["failed"].values()) for scene in attacks)
    rows = [[title, *(cell(scene, request) for request in quiet["longest_ms"]), f"{scene['guesses']:,.0f}"]
            for title, scene in scenes.items()]
    return (table(["strangers", *quiet["longest_ms"], "refused guesses per second"], rows)
            + f"\n\nThe strangers added at most {max(added, 0):.0f} ms. The target of 100 ms without a failed request is "
            + ("met." if is_met else "**not met**."))


def own_cpu_sentence(sites):
    count = sum(site["own_ms"]["pgbalancer"] > site["direct_ms"] * (1 - site["to_direct"]["pgbalancer"]) for site in sites.values())
    return (f"For {count} of these {len(sites)} applications, pgbalancer itself uses more CPU time than it saves on the server.\n"
            "To relieve a busy server, run pgbalancer on another host.")


def headline_list(results):
    """The README's summary of the parts sites, pages and peers."""
    sites, loads, failure = results["sites"]["figures"], results["pages"]["figures"], results["peers"]["figures"]["pgbalancer"]

    def span(name):
        shares = [site["to_direct"][name] for site in sites.values()]
        return f"{min(shares) * 100:.0f} to {percent(max(shares))}"

    def gain(load):
        return load["rates"]["pgbalancer"] / load["rates"]["direct"]

    def case(load):
        return ("{load}, with {clients} clients: {pgbalancer:,.0f} transactions a second, against {direct:,.0f} on direct connections "
                "and {pgbouncer:,.0f} behind pgbouncer.").format(**load, **load["rates"])

    own_cpu = own_cpu_sentence(sites).replace("\n", "\n  ")
    return f"""\
* **Less work for PostgreSQL.** For {len(sites)} real applications, the server needs {span("pgbalancer")} of the CPU time that it needs with direct
  connections. Behind pgbouncer it needs {span("pgbouncer")}.
* **The proxy has a price.** {own_cpu}
* **Best case:** {case(max(loads, key=gain))}
* **Worst case:** {case(min(loads, key=gain))}
* **Failover.** Writes wait {failure["primary killed: writes wait"]} if the primary is killed, and {failure["its host silent: writes wait"]} if its host goes silent."""


def migrations_sentence(ratios):
    return ("After DDL, pgbalancer reads the catalog again. In a single round, the migrations of these applications needed\n"
            f"{min(ratios.values()):.1f} to {max(ratios.values()):.1f} times the server CPU of a direct connection.")


def conditions_sentence(results):
    """Names the parts only if they come from different runs."""
    runs = {}
    for name, part in results.items():
        runs.setdefault(part["measured"], []).append(name)
    return "\n".join(f"Measured {run}" + (f" ({', '.join(parts)})." if len(runs) > 1 else ".") for run, parts in runs.items())


def svg(title, height, elements):
    """Returns a chart. It has its own background, for pages with a dark theme."""
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" role="img" fill="#1f2933" '
                      'font-family="system-ui, Helvetica, Arial, sans-serif" font-size="14">',
                      f"<title>{title}</title>",
                      '<rect width="100%" height="100%" rx="8" fill="#fff"/>',
                      f'<text x="16" y="28" font-size="16" font-weight="600">{title}</text>',
                      *elements, "</svg>\n"])


def legend(number, colour, text):
    x = 16 + 170 * number
    return f'<rect x="{x}" y="43" width="12" height="12" fill="{colour}"/><text x="{x + 18}" y="54">{text}</text>'


def chart(sites):
    """Returns an SVG with two bars for each application."""
    title, bottom = "CPU time of the PostgreSQL server; less is better", TOP + ROW * len(sites)
    direct = round(LONGEST / max(1, *(ratio for site in sites.values() for ratio in site["to_direct"].values())))
    lines = [f'<text x="{LEFT + direct}" y="{TOP - 14}" text-anchor="middle">direct: 100 %</text>',
             f'<path d="M{LEFT + direct} {TOP - 8}V{bottom - 6}" stroke="#616e7c" stroke-dasharray="3"/>']
    for number, (name, colour) in enumerate(POOLERS.items()):
        lines.append(legend(number, colour, f"behind {name}"))
    for row, (application, site) in enumerate(by_gain(sites)):
        lines.append(f'<text x="16" y="{TOP + ROW * row + 22}">{application}</text>')
        for number, (name, colour) in enumerate(POOLERS.items()):
            y, ratio = TOP + ROW * row + 18 * number, site["to_direct"][name]
            length = round(direct * ratio)
            # The white outline keeps a label readable where it crosses the dashed line.
            lines += [f'<rect x="{LEFT}" y="{y}" width="{length}" height="16" rx="2" fill="{colour}"/>',
                      f'<text x="{LEFT + length + 6}" y="{y + 13}" font-size="13" stroke="#fff" stroke-width="5" '
                      f'stroke-linejoin="round" paint-order="stroke">{percent(ratio)}</text>']
    return svg(title, bottom + 8, lines)


def latency_chart(scene):
    """Returns an SVG with a line for each program."""
    programs, (slow_from, slow_until) = scene["p95_ms"], scene["slow"]
    left, right, bottom, steps = 72, WIDTH - 28, 252, 4
    seconds = len(programs["pgbalancer"])
    step = 5 * math.ceil(max(map(max, programs.values())) / steps / 5)

    def x(second):
        return round(left + (right - left) * second / seconds)

    def y(ms):
        return round(bottom - (bottom - TOP) * ms / (step * steps), 1)

    lines = [f'<path d="M{x(slow_from)} {TOP - 24}H{x(slow_until)}V{bottom}H{x(slow_from)}z" fill="#fdf3dc"/>',
             f'<text x="{x((slow_from + slow_until) / 2)}" y="{TOP - 7}" text-anchor="middle">one standby is slow</text>']
    for ms in range(0, step * steps + 1, step):
        lines += [f'<path d="M{left} {y(ms)}H{right}" stroke="#e1e5ea"/>',
                  f'<text x="{left - 8}" y="{y(ms) + 4}" font-size="13" text-anchor="end">{ms} ms</text>']
    for second in range(0, seconds + 1, 5):
        lines.append(f'<text x="{x(second)}" y="{bottom + 20}" font-size="13" text-anchor="middle">{second} s</text>')
    for number, (name, latencies) in enumerate(programs.items()):
        colour = POOLERS.get(name, "#8793a1")
        points = " ".join(f"{x(second + 0.5)},{y(ms)}" for second, ms in enumerate(latencies))
        lines += [legend(number, colour, name),
                  f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2.5" stroke-linejoin="round"/>']
    return svg("Latency of reads, 95th percentile; less is better", bottom + 34, lines)


BLOCKS = {"sites": sites_table, "waits": waits_table, "pages": pages_table, "peers": peers_table, "strict-reads": strict_reads_table,
          "migrations": migrations_sentence, "own-work": own_work_table, "stacks": stacks_table, "slow-cases": slow_cases_table, "strangers": strangers_table}


def generated():
    """Returns the text that each file should have."""
    results = json.loads(RESULTS.read_text())
    blocks = {name: write(results[name]["figures"]) if name in results else "No run is published." for name, write in BLOCKS.items()}
    blocks |= {"own-cpu": own_cpu_sentence(results["sites"]["figures"]), "conditions": conditions_sentence(results), "headline": headline_list(results)}
    marked = re.compile(r"(<!-- figures: (\S+) -->).*?(<!-- end -->)", re.S)
    texts = {page: marked.sub(lambda match: f"{match[1]}\n\n{blocks[match[2]]}\n\n{match[3]}", page.read_text()) for page in PAGES}
    return texts | {CHART: chart(results["sites"]["figures"]), LATENCY_CHART: latency_chart(results["slow-standby"]["figures"])}


def rewrite():
    for path, text in generated().items():
        path.write_text(text)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="changes nothing, and fails if a file differs from the results")
    if not parser.parse_args().check:
        rewrite()
    elif stale := [path.name for path, text in generated().items() if path.read_text() != text]:
        sys.exit(f"figures differ from {RESULTS.name} in {', '.join(stale)}: run python3 tests/bench/figures.py")
