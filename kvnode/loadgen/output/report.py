"""Renders a run as one HTML page. plotly.js is inside the page, so it needs no network."""

import itertools
from collections.abc import Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any

import jinja2
import msgspec
import numpy as np
import plotly.graph_objects as go
import yaml
from plotly.colors import qualitative
from plotly.offline import get_plotlyjs

from kvnode.loadgen.judging.verdicts import assess
from kvnode.loadgen.output import summary
from kvnode.loadgen.results import ALL, Case, Point, Run, figure, over_rounds

ROUNDS_MARKED_MAX = 10
"""The labels of more rounds would overlap."""
_LATENCY_AXIS = {"title": "ms", "rangemode": "tozero", "tickformat": ",~r"}
_RATE_AXIS = {"title": "requests/s", "rangemode": "tozero", "tickformat": ",~r"}
_PERCENTILE_AXIS = {
    "title": "percentile",
    "tickvals": [0.30103, 1, 2, 3, 4, 5],
    "ticktext": ["50", "90", "99", "99.9", "99.99", "99.999"],
}


def render(run: Run) -> str:
    """Returns the page. Of a sweep's steps, only the highest that passed get their own charts."""
    assessment = assess(run)
    colours = _colours(run)
    best = {capacity.load for capacity in run.capacities.values()}
    cases = [
        case for case in run.cases if case.measurements and (not case.load or case.load in best)
    ]
    sections = [
        (run.title(case), [_by_percentile(case, colours), *_over_time(case, colours)])
        for case in cases
    ]
    main_sections = [
        (series[0].workload.name, _by_load(run, series, colours))
        for series in run.series()
        if series[0].load or run.level(series[0])
    ]
    if not main_sections and len(cases) > 1:
        main_sections = [("All workloads", _by_workload(cases, colours))]
    template: jinja2.Template = jinja2.Template(
        Path(__file__).with_name("report.html").read_text(encoding="utf-8"), autoescape=True
    )
    return template.render(
        run=run,
        colours=colours,
        plotly=get_plotlyjs(),
        main_sections=main_sections or sections,
        other_sections=sections if main_sections else [],
        headlines=summary.headlines(assessment),
        settings=summary.shared_settings(run),
        tables=summary.tables(assessment),
        notes=summary.notes(run),
        assessment=assessment,
        verdict=summary.maybe_verdict(assessment),
        conclusions=summary.conclusions(run),
        workloads=[
            yaml.safe_dump(
                msgspec.to_builtins(case.workload),
                sort_keys=False,
                default_flow_style=None,
                width=120,
            )
            for case in cases
        ],
    )


def _colours(run: Run) -> dict[str, str]:
    """Gives the first target of each product that product's colour, and the rest other colours."""
    unused = dict(summary.PRODUCT_COLOURS)
    others = itertools.cycle(
        [colour for colour in qualitative.D3 if colour.lower() not in unused.values()]
    )
    colours = {}
    for target, about in run.targets.items():
        product = next((product for product in unused if f" ({product}" in about), None)
        colours[target] = unused.pop(product) if product else next(others)
    return colours


def _chart(title: str, x_axis: Mapping[str, Any], y_axis: Mapping[str, Any]) -> go.Figure:
    return go.Figure(
        layout={
            "title": {"text": title, "font_size": 15, "x": 0.02},
            "xaxis": x_axis,
            "yaxis": y_axis,
            "template": "plotly_white",
            "height": 320,
            "showlegend": True,
            # Below the axis, a legend of several rows makes room for itself, and covers nothing.
            "legend": {"orientation": "h", "yref": "container", "y": 0, "yanchor": "bottom"},
            "margin": {"l": 55, "r": 15, "t": 45, "b": 45},
        }
    )


def _scale_y_axis(chart: go.Figure) -> go.Figure:
    """Makes the axis logarithmic if the values span a factor of ten.

    Such an axis has numbers only at 1, 2, 5, 10 and so on, so a narrow range might get none.
    """
    values = [value for trace in chart.data for value in trace.y if value and value > 0]
    span = max(values) / min(values) if values else 1
    if span >= 10:
        chart.update_yaxes(type="log", dtick="D2" if span < 1000 else 1)
    return chart


def _by_percentile(case: Case, colours: Mapping[str, str]) -> go.Figure:
    chart = _chart("Latency by percentile", _PERCENTILE_AXIS, _LATENCY_AXIS)
    for target, measurements in case.measurements.items():
        total = over_rounds(measurements, ALL)
        # Even with few requests the line passes p90, so that the axis has two numbers.
        nines = np.linspace(0.01, np.log10(np.clip(total.count + total.failed + 1, 11, 1e5)), 100)
        percentiles = (100 - 100 / 10**nines).tolist()
        chart.add_scatter(
            x=nines.tolist(),
            y=[seconds * 1000 for seconds in total.latencies(percentiles)],
            customdata=percentiles,
            hovertemplate="p%{customdata:.5~r}: %{y:.3~r} ms",
            name=escape(target),
            line_color=colours[target],
            mode="lines",
        )
    return _scale_y_axis(chart)


def _over_time(case: Case, colours: Mapping[str, str]) -> list[go.Figure]:
    """Returns the charts of throughput and p99. Rounds follow each other, and targets overlap."""
    time_axis = {"title": "seconds", "rangemode": "tozero"}
    rates = _chart("Throughput over time", time_axis, _RATE_AXIS)
    tails = _chart("p99 latency over time", time_axis, _LATENCY_AXIS)
    length = max(
        measurement.operations[ALL].seconds
        for measurements in case.measurements.values()
        for measurement in measurements
    )
    for target, measurements in case.measurements.items():
        legend_has_errors = False
        for number, measurement in enumerate(measurements):
            start = number * length
            points = measurement.series
            line = {
                "x": [start + point.seconds for point in points],
                "name": escape(target),
                "legendgroup": target,
                "showlegend": number == 0,
                "line_color": colours[target],
                "mode": "lines+markers",
                "marker_size": 3,
            }
            rates.add_scatter(y=[point.rate for point in points], **line)
            tails.add_scatter(y=[point.p99 and point.p99 * 1000 for point in points], **line)
            if failed := [point for point in points if point.errors]:
                _mark_errors(rates, target, start, failed, in_legend=not legend_has_errors)
                legend_has_errors = True
            for at, seconds in measurement.gaps:
                _shade_gap(rates, start + at, seconds, colours[target])
    rounds = max(map(len, case.measurements.values()))
    for number in range(1, rounds if rounds <= ROUNDS_MARKED_MAX else 0):
        for chart in (rates, tails):
            chart.add_vline(
                number * length,
                line={"color": "gray", "dash": "dot", "width": 1},
                annotation={
                    "text": f"round {number + 1}",
                    "font_color": "gray",
                    "yanchor": "bottom",
                },
                annotation_position="top right",
            )
    return [rates, _scale_y_axis(tails)]


def _mark_errors(
    chart: go.Figure, target: str, start: float, points: list[Point], in_legend: bool
) -> None:
    chart.add_scatter(
        x=[start + point.seconds for point in points],
        y=[point.rate for point in points],
        name=f"errors of {escape(target)}",
        text=[f"{point.errors:,} errors" for point in points],
        mode="markers",
        marker={"symbol": "x", "color": "crimson", "size": 9},
        legendgroup=f"errors of {target}",
        showlegend=in_legend,
    )


def _shade_gap(chart: go.Figure, start: float, seconds: float, colour: str) -> None:
    chart.add_shape(
        type="rect",
        x0=start,
        x1=start + seconds,
        yref="paper",
        y0=0,
        y1=1,
        fillcolor=colour,
        opacity=0.15,
        line_width=0,
    )


def _by_load(run: Run, cases: Sequence[Case], colours: Mapping[str, str]) -> list[go.Figure]:
    """Returns the charts of throughput and p99 over a sweep's steps or the concurrency levels."""
    is_sweep = bool(cases[0].load)
    steps = {case.load or run.level(case): case for case in cases}
    axis: dict[str, Any]
    if is_sweep:
        varied = "load"
        unit = "nodes" if cases[0].workload.nodes else "planned requests/s"
        axis = {"title": unit, "rangemode": "tozero", "tickformat": ",~r"}
    else:
        varied = "concurrency"
        axis = {"title": "clients", "type": "log", "tickvals": list(steps), "tickformat": ",d"}
    rates = _chart(f"Throughput by {varied}", axis, _RATE_AXIS)
    tails = _chart(f"p99 latency by {varied}", axis, _LATENCY_AXIS)
    for target, colour in colours.items():
        rounds = {
            x: case.measurements[target] for x, case in steps.items() if target in case.measurements
        }
        totals = [over_rounds(measurements, ALL) for measurements in rounds.values()]
        line = {
            "x": list(rounds),
            "name": escape(target),
            "line_color": colour,
            "mode": "lines+markers",
        }
        throughputs = [total.rate for total in totals]
        latencies = [total.latency(99) * 1000 for total in totals]
        is_limited = [any(own.limits for own in measurements) for measurements in rounds.values()]
        capacity = run.capacities.get(target)
        for chart, values in (rates, throughputs), (tails, latencies):
            chart.add_scatter(y=values, **line)
            _mark_limited(
                chart, dict(itertools.compress(zip(rounds, values, strict=True), is_limited))
            )
            if (
                is_sweep
                and capacity
                and capacity.load in rounds
                and not run.is_capacity_unknown(target)
            ):
                chart.add_vline(capacity.load, line={"color": colour, "dash": "dot"})
    if is_sweep:
        return [_scale_y_axis(tails), rates]
    return [_scale_y_axis(rates), _scale_y_axis(tails)]


def _mark_limited(chart: go.Figure, points: Mapping[int, float]) -> None:
    name = "limited by the generator or the quota"
    if points:
        chart.add_scatter(
            x=list(points),
            y=list(points.values()),
            name=name,
            mode="markers",
            marker={"symbol": "circle-open", "color": "black", "size": 14},
            hoverinfo="skip",
            legendgroup=name,
            legendrank=2000,  # after the targets, whose rank is 1000
            showlegend=all(trace.name != name for trace in chart.data),
        )


def _by_workload(cases: Sequence[Case], colours: Mapping[str, str]) -> list[go.Figure]:
    """Returns the bar charts of throughput and p99."""
    names = [escape(case.workload.name) for case in cases]
    axis = {"tickvals": list(range(len(cases))), "ticktext": names}
    rates = _chart("Throughput by workload", axis, _RATE_AXIS)
    tails = _chart("p99 latency by workload", axis, _LATENCY_AXIS)
    for target, colour in colours.items():
        totals = {
            number: over_rounds(case.measurements[target], ALL)
            for number, case in enumerate(cases)
            if target in case.measurements
        }
        throughputs = [total.rate for total in totals.values()]
        latencies = [total.latency(99) * 1000 for total in totals.values()]
        for chart, values in (rates, throughputs), (tails, latencies):
            chart.add_bar(
                x=list(totals),
                y=values,
                name=escape(target),
                marker_color=colour,
                text=[figure(value) for value in values],
                textposition="outside",
                cliponaxis=False,
            )
    return [rates, tails]
