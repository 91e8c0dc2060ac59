"""Draws the charts of README.md from the files in results/, each of which is the output of `./tests/compare`.

Run it with matplotlib installed, after replacing one of those files.
"""

import re
from pathlib import Path

import matplotlib.pyplot as plt

RESULTS = Path(__file__).parent / "results"
# A median, and the range of the rounds.
SPREAD = r"([\d.]+) \(([\d.]+) to ([\d.]+)\)"
SERVERS = {"PostgreSQL": "", "MySQL": "_mysql", "MariaDB": "_mariadb"}
COLORS = ["#2f6690", "#e09f3e", "#7a9e7e"]

Spread = tuple[float, ...]


def find(file: str, prefix: str) -> Spread | None:
    """Return the first result that follows a regular expression, or None if it was not measured."""
    match = re.search(prefix + SPREAD, (RESULTS / file).read_text())
    return tuple(map(float, match.groups())) if match else None


def draw(
    name: str, label: str, rows: list[str], series: dict[str, list[Spread | None]], number_format: str, limit: float
) -> None:
    """Draw one group of bars for each row, with one bar for each series."""
    figure, axes = plt.subplots(figsize=(8, 1.1 + 0.27 * len(rows) * (len(series) + 0.6)), layout="constrained")
    height = 0.8 / len(series)
    for index, (title, spreads) in enumerate(series.items()):
        for row, spread in enumerate(spreads):
            if spread is None:
                continue
            median, lowest, highest = spread
            position = row + (index - (len(series) - 1) / 2) * height
            axes.barh(position, median, height * 0.9, color=COLORS[index], label=title)
            axes.plot([lowest, highest], [position, position], color="black", linewidth=0.8)
            axes.text(
                highest + limit / 100, position, number_format.format(median), verticalalignment="center", fontsize=9
            )
    axes.set(xlabel=label, xlim=(0, limit), yticks=range(len(rows)), yticklabels=rows)
    axes.invert_yaxis()
    axes.spines[["top", "right"]].set_visible(False)
    bars, titles = axes.get_legend_handles_labels()
    legend = dict(zip(titles, bars, strict=True))
    figure.legend(legend.values(), legend.keys(), loc="outside upper center", ncols=len(series), frameon=False)
    figure.savefig(RESULTS / name, metadata={"Date": None})


def draw_two_databases() -> None:
    languages = ["Go", "Java", "Python", "TypeScript"]
    series = {}
    for server, suffix in SERVERS.items():
        rust = find("postgres.txt", rf"\| {server} \| Bare .*\n.*\n\| per second \|[^|]*\|[^|]*\| ")
        series[server] = [
            rust,
            *(find("sdk.txt", f"- {language.lower()}_ratio_16{suffix}: ") for language in languages),
        ]
    label = "Throughput, as a fraction of two-phase commit without a coordinator"
    draw("two-databases.svg", label, ["Rust", *languages], series, "{:.2f}", 1)


def draw_contention() -> None:
    rows = {
        "Transfers, no deadlocks": "bank, ordered",
        "Transfers, both directions": "bank, current",
        "Carts, sorted": "cart, ordered",
        "Carts, random order": "cart, current",
    }
    series = {
        server: [find("contention.txt", rf"\| {table} \|[\s\S]*?\| {row} \| ") for row in rows.values()]
        for server, table in [("PostgreSQL", "postgres"), ("MySQL", "mysql")]
    }
    draw("contention.svg", "Commits per second", list(rows), series, "{:.0f}", 420)


def draw_coordinator() -> None:
    rows = [
        "1 in flight, 1 session",
        "64 in flight, 4 sessions",
        "256 in flight, 4 sessions",
        "256 in flight, 64 sessions",
    ]
    series = {
        title: [find("coordinator.txt", rf"\| {row} \| {system} \| ") for row in rows]
        for title, system in [("Synod, which batches requests", "Synod"), ("etcd, without batching", "etcd")]
    }
    draw("coordinator.svg", "Writes per second", rows, series, "{:,.0f}", 280_000)


# Keeps the text searchable, and the files equal between runs.
plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "synod"})
draw_two_databases()
draw_contention()
draw_coordinator()
