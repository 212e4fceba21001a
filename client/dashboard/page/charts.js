"use strict";
// Charts over steps or over time. A part that is marked by dragging is shown in detail; a double click shows all again.

// Of a chart.
const HEIGHT = 180;
const COLORS = ["--a", "--b", "--c", "--d", "--e", "--f", "--g", "--h"];
const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

// A logarithmic axis passes null for the grid lines that have no label.
const tickLabel = (value) => (value && (Math.abs(value) < 1e-3 || Math.abs(value) >= 1e6) ? Number(value.toPrecision(3)).toExponential() : number(value, 6));

// The mean over some steps, which forgets those before.
function smoothed(points) {
  const keep = 0.95;
  let [sum, weight] = [0, 0];
  return points.map(([step, value]) => {
    if (value === null) return [step, null];
    sum = sum * keep + value;
    weight = weight * keep + 1;
    // Rounding noise on a constant curve would leave a logarithmic axis without a range.
    return [step, Number((sum / weight).toPrecision(7))];
  });
}

// Adds to curves, by name, what is new of them: for each the number of its points that stay, and those behind them.
function grow(curves, news) {
  for (const [name, { from, points }] of Object.entries(news)) {
    const known = curves.get(name) ?? [];
    known.splice(from, Infinity, ...points);
    curves.set(name, known);
  }
}

class Chart {
  // `isTime`: over seconds since the epoch. `marks`: where lines are drawn. `detail`: brings the points between two places.
  // `lastStep`: the end of the job's longest curve.
  constructor(name, { isTime = false, hasTitle = isTime, marks = () => [], detail, lastStep = () => 0 }) {
    Object.assign(this, { name, isTime, hasTitle, marks, detail, lastStep });
    this.caption = el("figcaption");
    this.plot = el("div", { role: "img" });
    this.isLogarithmic = false;
    const scale = el("button", { type: "button", "aria-pressed": "false", "aria-label": `Logarithmic scale for ${name}`, hidden: name === "ranks" }, "log");
    scale.addEventListener("click", () => {
      this.isLogarithmic = !this.isLogarithmic;
      scale.setAttribute("aria-pressed", this.isLogarithmic);
      this.isZoomed = false;
      this.build(this.curves);
    });
    this.figure = el("figure", {}, this.caption, scale, this.plot);
    // Other charts come beside it.
    this.observer = new ResizeObserver(() => this.chart?.setSize({ width: this.width(), height: HEIGHT }));
    this.observer.observe(this.plot);
    this.numZooms = 0;
  }

  end() {
    this.observer.disconnect();
    this.chart?.destroy();
  }

  width() {
    return Math.max(200, this.plot.clientWidth);
  }

  // Draws curves, each [name, points].
  draw(curves) {
    this.curves = curves;
    const latest = curves.map(([name, points]) => {
      const [step, value] = points.at(-1) ?? [];
      const age = step < this.lastStep() ? ` at step ${number(step)}` : "";
      return `${name} ${value === null ? "not finite" : number(value, 4)}${age}`;
    });
    this.plot.setAttribute("aria-label", `${this.name} over ${this.isTime ? "time" : "steps"}: ${latest.join(", ")}`);
    this.caption.replaceChildren(...(this.hasTitle ? [el("b", {}, this.name)] : []), ...latest.map((text, at) => el("span", { style: `--color: var(${COLORS[at % COLORS.length]})` }, text)));
    if (this.isZoomed) return;
    const names = curves.map(([name]) => name).join("\n");
    if (this.chart && this.names === names) {
      this.chart.setData(this.data(curves));
      return;
    }
    this.names = names;
    this.build(curves);
  }

  data(curves) {
    const shown = (value) => (this.isLogarithmic && value <= 0 ? null : value);
    this.notFinite = curves.map(([, points]) => points.filter(([, value]) => value === null).map(([at]) => at));
    return uPlot.join(curves.map(([, points]) => [points.map(([at]) => at), points.map(([, value]) => shown(value))]));
  }

  build(curves) {
    this.chart?.destroy();
    const axis = { stroke: css("--faint"), grid: { stroke: css("--line"), width: 1 }, ticks: { show: false } };
    const isSteps = this.name === "ranks";
    this.chart = new uPlot({
      width: this.width(), height: HEIGHT,
      scales: { x: { time: this.isTime, range: this.isTime ? undefined : (_, min, max) => this.stepRange(min, max) }, y: isSteps ? { range: (_, _min, max) => [0, max + 1] } : { distr: this.isLogarithmic ? 3 : 1 } },
      axes: [{ ...axis, size: this.isTime ? 40 : 26 }, { ...axis, size: 56, values: (_, ticks) => ticks.map(tickLabel) }],
      cursor: { y: false },
      series: [{}, ...curves.map(([name], at) => ({
        label: name, stroke: css(COLORS[at % COLORS.length]), width: 1.5, spanGaps: true, dash: name.includes(": ") ? [5, 4] : undefined, points: { show: () => this.curves[at]?.[1].length < 2 },
        paths: isSteps ? uPlot.paths.stepped({ align: 1 }) : undefined,
      }))],
      hooks: { drawClear: [(plot) => this.drawMarks(plot)], setSelect: [(plot) => this.zoom(plot)] },
    }, this.data(curves), this.plot);
    this.chart.over.addEventListener("dblclick", () => {
      this.isZoomed = false;
      this.draw(this.curves);
    });
  }

  // A curve that has stopped does not fill its chart.
  stepRange(min, max) {
    return this.isZoomed ? [min, max] : [min, Math.max(max, min + 1, this.lastStep())];
  }

  async zoom(plot) {
    if (plot.select.width < 5 || !this.detail) return;
    const at = (x) => Math.max(0, Math.round(plot.posToVal(x, "x")));
    const ends = [at(plot.select.left), at(plot.select.left + plot.select.width)];
    this.isZoomed = true;
    this.numZooms += 1;
    const number = this.numZooms;
    const found = await this.detail(...ends).catch(() => undefined);
    if (found && this.isZoomed && number === this.numZooms) {
      plot.setData(this.data(this.curves.map(([name]) => [name, found(name)])), false);
      plot.setScale("x", { min: ends[0], max: ends[1] });
    }
  }

  // Where ranks were lost, dashed where the loss spiked, and along the top where values are not finite.
  drawMarks(plot) {
    const { ctx, bbox } = plot;
    ctx.save();
    const tick = 5 * devicePixelRatio;
    for (const [row, steps] of this.notFinite.entries()) {
      ctx.fillStyle = css(COLORS[row % COLORS.length]);
      for (const at of steps) ctx.fillRect(plot.valToPos(at, "x", true) - devicePixelRatio, bbox.top + row * tick, 2 * devicePixelRatio, tick);
    }
    for (const { kind, step: at } of this.marks()) {
      const isSpike = kind === "spike";
      ctx.strokeStyle = ctx.fillStyle = css(isSpike ? "--wait" : "--bad");
      ctx.globalAlpha = isSpike ? 1 : 0.5;
      ctx.setLineDash(isSpike ? [4, 4] : []);
      const x = Math.round(plot.valToPos(at, "x", true));
      if (x < bbox.left || x > bbox.left + bbox.width) continue;
      ctx.beginPath();
      ctx.moveTo(x, bbox.top);
      ctx.lineTo(x, bbox.top + bbox.height);
      ctx.stroke();
      if (!isSpike) continue;
      // The curve's own peak covers the line, so a triangle above the plot points at it.
      const size = 5 * devicePixelRatio;
      ctx.fill(new Path2D(`M${x} ${bbox.top} l${size} ${-2 * size} h${-2 * size} z`));
    }
    ctx.restore();
  }
}

// Charts side by side, by their names.
class Charts {
  constructor(first, options) {
    this.first = first;
    this.options = options;
    this.charts = new Map();
    this.place = el("div", { class: "charts" });
  }

  rank(name) {
    return this.first.includes(name) ? this.first.indexOf(name) : this.first.length;
  }

  // `groups`: by the name of a chart, its curves.
  draw(groups) {
    for (const [name, chart] of this.charts) {
      if (groups.has(name)) continue;
      chart.end();
      chart.figure.remove();
      this.charts.delete(name);
    }
    for (const [name, curves] of [...groups].sort(([a], [b]) => this.rank(a) - this.rank(b) || naturalOrder.compare(a, b))) {
      if (!this.charts.has(name)) {
        const chart = new Chart(name, this.options(name));
        const behind = [...this.charts.values()].find((other) => this.rank(other.name) > this.rank(name));
        this.charts.set(name, chart);
        this.place.insertBefore(chart.figure, behind ? behind.figure : null);
      }
      this.charts.get(name).draw(curves);
    }
  }

  end() {
    for (const chart of this.charts.values()) chart.end();
  }

  // With other colours, or other curves.
  anew() {
    for (const chart of this.charts.values()) {
      chart.names = undefined;
      chart.isZoomed = false;
    }
  }
}
