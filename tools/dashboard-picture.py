#!/usr/bin/env python3
"""A picture of the dashboard: each panel of deploy/grafana/metasrv.json, where that says it is, drawn from the answers of a
Prometheus to its queries. It is not Grafana, and says so in the picture. Needs matplotlib (tools/picture-tools.txt).

    tools/dashboard-picture.py --dashboard deploy/grafana/metasrv.json --prometheus 127.0.0.1:9090 --from T --to T --out docs/dashboard.png
"""

import argparse
import json
import math
import re
import urllib.parse
import urllib.request

import matplotlib

matplotlib.use("Agg")
import matplotlib.pyplot as plt
from matplotlib.ticker import FuncFormatter, MaxNLocator

STEP = 2
RATE_INTERVAL = "10s"
UNIT = 0.36  # inches to a unit of Grafana's grid, downwards
WIDTH = 15.0  # inches


def ask(prometheus, path, **what):
    url = f"http://{prometheus}/api/v1/{path}?{urllib.parse.urlencode(what)}"
    with urllib.request.urlopen(url, timeout=30) as answer:
        said = json.load(answer)
    if said["status"] != "success":
        raise SystemExit(f"{what}: {said}")
    return said["data"]["result"]


def expression(target, job):
    query = target["expr"].replace("$job", job).replace("$__rate_interval", RATE_INTERVAL)
    # The targets have no other label of an installation, so those variables are empty.
    return re.sub(r'"\$\w+"', '""', query)


def legend(template, labels):
    if not template:
        return ""
    return re.sub(r"\{\{\s*(\w+)\s*\}\}", lambda name: labels.get(name[1], ""), template)


def seconds(value, _=None):
    for scale, name in ((1, "s"), (1e-3, "ms"), (1e-6, "µs")):
        if abs(value) >= scale or value == 0:
            return f"{value / scale:g} {name}" if value else "0 s"
    return f"{value:.1e} s"


def amount(value):
    for scale, name in ((2**30, "GiB"), (2**20, "MiB"), (2**10, "KiB")):
        if abs(value) >= scale:
            return f"{value / scale:g} {name}"
    return f"{value:g} B"


FORMS = {
    "s": seconds,
    "bytes": lambda value, _=None: amount(value),
    "ops": lambda value, _=None: f"{value:g}/s",
    "none": lambda value, _=None: f"{value:g}",
}


def number(axes, panel, options):
    value = None
    for target in panel["targets"]:
        for series in ask(options.prometheus, "query", query=expression(target, options.job), time=options.until):
            value = float(series["value"][1])
    axes.set_xticks([])
    axes.set_yticks([])
    said = "no data" if value is None else f"{value:g}"
    axes.text(0.5, 0.45, said, ha="center", va="center", fontsize=26 if value is not None else 11)
    return value is not None


def lines(axes, panel, options):
    drawn = 0
    for target in panel["targets"]:
        found = ask(
            options.prometheus,
            "query_range",
            query=expression(target, options.job),
            start=options.since,
            end=options.until,
            step=STEP,
        )
        for series in found:
            points = [(float(at) - options.since, float(value)) for at, value in series["values"]]
            points = [(at, value) for at, value in points if math.isfinite(value)]
            if not points:
                continue
            name = legend(target.get("legendFormat", ""), series["metric"])
            # Where nothing was measured for a while there is no line.
            xs, ys = [], []
            for at, value in points:
                if xs and at - xs[-1] > 2.5 * STEP:
                    xs.append(at)
                    ys.append(math.nan)
                xs.append(at)
                ys.append(value)
            axes.plot(xs, ys, linewidth=1.1, label=name or None, marker="." if len(points) == 1 else None)
            drawn += 1
    axes.set_xlim(0, options.until - options.since)
    axes.set_ylim(bottom=0)
    unit = panel["fieldConfig"]["defaults"].get("unit", "none")
    axes.yaxis.set_major_formatter(FuncFormatter(FORMS.get(unit, FORMS["none"])))
    axes.yaxis.set_major_locator(MaxNLocator(5))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda at, _: f"{int(at) // 60}:{int(at) % 60:02d}"))
    axes.tick_params(labelsize=7)
    axes.grid(linewidth=0.3)
    if drawn:
        handles, labels = axes.get_legend_handles_labels()
        if labels:
            axes.legend(handles[:12], labels[:12], fontsize=6, loc="upper left", framealpha=0.6, ncols=2)
    else:
        axes.text(0.5, 0.5, "no data: nothing of it happened", ha="center", va="center", fontsize=7, transform=axes.transAxes)
    return drawn > 0


def main():
    parser = argparse.ArgumentParser(description="Draws the dashboard from a Prometheus")
    parser.add_argument("--dashboard", required=True)
    parser.add_argument("--prometheus", required=True)
    parser.add_argument("--job", default="metasrv")
    parser.add_argument("--from", dest="since", type=float, required=True)
    parser.add_argument("--to", dest="until", type=float, required=True)
    parser.add_argument("--what", default="")
    parser.add_argument("--out", required=True)
    options = parser.parse_args()
    with open(options.dashboard, encoding="utf-8") as file:
        panels = json.load(file)["panels"]
    bottom = max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in panels)
    head = 3.2
    height = (bottom + head) * UNIT
    figure = plt.figure(figsize=(WIDTH, height))
    said = "The panels of deploy/grafana/metasrv.json, drawn by tools/dashboard-picture.py from a Prometheus' answers to their queries. This is not Grafana."
    figure.text(0.01, 1 - 0.9 * UNIT / height, "metasrv", fontsize=16, va="center")
    figure.text(0.01, 1 - 2.0 * UNIT / height, f"{said}\n{options.what}", fontsize=8, va="center")
    empty = []
    for panel in panels:
        place = panel["gridPos"]
        left, width = place["x"] / 24, place["w"] / 24
        top = 1 - (place["y"] + head) * UNIT / height
        tall = place["h"] * UNIT / height
        if panel["type"] == "row":
            figure.text(0.01, top - tall / 2, panel["title"], fontsize=11, weight="bold", va="center")
            continue
        inches = (0.55, 0.12, 0.30, 0.28) if panel["type"] == "timeseries" else (0.08, 0.08, 0.28, 0.06)
        axes = figure.add_axes(
            (
                left + inches[0] / WIDTH,
                top - tall + inches[3] / height,
                width - (inches[0] + inches[1]) / WIDTH,
                tall - (inches[2] + inches[3]) / height,
            )
        )
        axes.set_title(panel["title"], fontsize=8, pad=3)
        draw = {"stat": number, "timeseries": lines}[panel["type"]]
        if not draw(axes, panel, options):
            empty.append(panel["title"])
    figure.savefig(options.out, dpi=80)
    shown = sum(panel["type"] != "row" for panel in panels)
    print(f"{options.out}: {shown} panels; without data: {', '.join(empty) or 'none'}")


main()
