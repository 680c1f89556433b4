"""The results as a Markdown table and as a plot."""

import statistics
from dataclasses import dataclass
from html import escape
from itertools import groupby

from measure import EARLIER, Sample


@dataclass(frozen=True)
class Series:
    """The medians of one system's rounds."""

    system: str
    rate: float
    p99_ms: float
    processor_ms: float | None
    servers_ms: float
    rounds: list[Sample]

    @staticmethod
    def of(system: str, rounds: list[Sample]) -> Series:
        times = [sample.processor_ms for sample in rounds if sample.processor_ms is not None]
        p99_ms = statistics.median(sample.p99_ms for sample in rounds)
        rate = statistics.median(sample.rate for sample in rounds)
        servers_ms = statistics.median(sample.servers_ms for sample in rounds)
        return Series(system, rate, p99_ms, statistics.median(times) if times else None, servers_ms, rounds)


@dataclass(frozen=True)
class Comparison:
    row: str
    title: str
    verdict: Series
    peer: Series
    goal: float | None

    @property
    def ratio(self) -> float:
        return self.verdict.rate / self.peer.rate

    def format_ratio(self) -> str:
        """With the range of the rounds' own ratios."""
        each = [own.rate / other.rate for own, other in zip(self.verdict.rounds, self.peer.rounds, strict=True)]
        return f"{self.ratio:.2f}" + (f" ({min(each):.2f} to {max(each):.2f})" if len(each) > 1 else "")


def format_table(comparisons: list[Comparison]) -> str:
    def figures(series: Series) -> list[str]:
        return [f"{series.rate:,.0f}/s", f"{series.p99_ms:,.1f} ms"]

    lines = [
        "| work | Verdict | p99 | beside | rate | p99 | ratio | processor time | nodes | goal |",
        "|---|--:|--:|---|--:|--:|--:|--:|--:|---|",
    ]
    for each in comparisons:
        goal = "" if each.goal is None else f"{each.goal:g}, {'met' if each.ratio >= each.goal else 'missed'}"
        cells = [each.title, *figures(each.verdict), each.peer.system, *figures(each.peer), each.format_ratio()]
        own, other = each.verdict.processor_ms, each.peer.processor_ms
        nodes = f"{each.verdict.servers_ms:.2f} ms"
        if each.peer.system == EARLIER:
            nodes += f", {each.verdict.servers_ms / each.peer.servers_ms:.2f} of the earlier"
        cells += [f"{own / other:.2f}" if own and other else "", nodes, goal]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


WIDTH, MARGIN, BARS_LEFT, LONGEST_BAR, LINE = 760, 20, 110, 440, 20


def draw_plot(comparisons: list[Comparison], caption: str) -> str:
    """An SVG with a group of bars for each row. Rates differ widely between rows, so each has its own scale."""

    def text(x: float, y: float, content: str, style: str = "") -> str:
        return f'<text x="{x:.0f}" y="{y + 13:.0f}" {style}>{escape(content)}</text>'

    shapes, y = [], MARGIN
    for title, group in groupby(comparisons, lambda each: each.title):
        row = list(group)
        bars = [(row[0].verdict, "#2563eb", "")]
        bars += [(each.peer, "#9ca3af", f"Verdict: {each.ratio:.2f} ×") for each in row]
        fastest = max(series.rate for series, _, _ in bars)
        shapes.append(text(MARGIN, y, title, 'font-weight="bold"'))
        for series, colour, ratio in bars:
            y += LINE
            length = LONGEST_BAR * series.rate / fastest
            shapes += [
                text(BARS_LEFT - 8, y, series.system, 'text-anchor="end"'),
                f'<rect x="{BARS_LEFT}" y="{y + 1}" width="{length:.1f}" height="{LINE - 4}" fill="{colour}"/>',
                text(BARS_LEFT + length + 6, y, f"{series.rate:,.0f}/s"),
            ]
            if ratio:
                shapes.append(text(WIDTH - MARGIN, y, ratio, 'text-anchor="end"'))
        y += LINE + 12
    shapes.append(text(MARGIN, y, f"{caption} Each group has its own scale.", 'fill="#6b7280" font-size="12"'))
    size = f'width="{WIDTH}" height="{y + LINE + MARGIN}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="#111827">'
    return "\n".join([head, f'<rect {size} fill="white"/>', *shapes, "</svg>\n"])
