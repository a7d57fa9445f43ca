"""Formats benchmark results as Markdown tables."""


def table(head, rows):
    lines = [f"| {' | '.join(map(str, row))} |" for row in [head, *rows]]
    return "\n".join([lines[0], "|---|" + "--:|" * (len(head) - 1), *lines[1:]]) if rows else ""


def rounded(value):
    return round(value) if value >= 100 else float(f"{value:.3g}")


def number(value):
    return "–" if value is None else f"{rounded(value):,.10g}"


def times_better(key, ours, theirs):
    """Returns how many times better our result is. Uses the rounded values, so that readers can reproduce the ratio."""
    above, below = (ours, theirs) if key == "per_second" else (theirs, ours)
    return rounded(above) / rounded(below)
