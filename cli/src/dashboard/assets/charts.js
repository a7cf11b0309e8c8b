// @ts-check
// Draws the charts that the server describes in `data-charts` (see widgets/chart.rs), with uPlot.

/**
 * @typedef {object} Series
 * @property {string} label
 * @property {string} color The name of a CSS variable.
 * @property {(number | null)[]} values Null where nothing was measured.
 *
 * @typedef {object} Chart
 * @property {string} title
 * @property {"rate" | "latency"} kind Rates are stacked bars, and latencies are lines.
 * @property {string} empty The text for a chart without series.
 * @property {Series[]} series
 *
 * @typedef {object} ChartGroup
 * @property {number[]} times The middle of each interval, in Unix seconds.
 * @property {number} step The length of an interval, in seconds.
 * @property {Record<number, string[]>} events By the index of their interval.
 * @property {Chart[]} charts
 */

const DAY = 86400;
/** @type {Map<Element, ChartView>} */
const views = new Map();

/**
 * @param {string} tag
 * @param {string} className
 * @param {...(string | Node)} children
 */
function create(tag, className, ...children) {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...children);
  return element;
}

/**
 * A canvas understands neither CSS variables nor `light-dark()`.
 * @param {string} name
 */
function resolveColor(name) {
  const probe = document.body.appendChild(create("i", ""));
  probe.style.color = `var(--${name})`;
  const { color } = getComputedStyle(probe);
  probe.remove();
  return color;
}

/**
 * Hatches every second series of a stack, so that neighbors differ by more than color.
 * @param {string} color
 * @param {number} index
 */
function createFill(color, index) {
  const size = Math.round(6 * devicePixelRatio);
  const tile = Object.assign(document.createElement("canvas"), { width: size, height: size });
  const context = tile.getContext("2d");
  if (index % 2 === 0 || !context) return color;
  context.fillStyle = color;
  context.fillRect(0, 0, size, size);
  context.strokeStyle = "#ffffff70";
  context.lineWidth = devicePixelRatio;
  context.stroke(new Path2D(`M0 ${size}L${size} 0`));
  return context.createPattern(tile, "repeat") ?? color;
}

/**
 * @param {Chart["kind"]} kind
 * @param {number | null} value
 */
function formatValue(kind, value) {
  if (value === null) return "no data";
  const round = (/** @type {number} */ number) => Number(number.toPrecision(3));
  if (kind === "latency") return value < 1000 ? `${round(value)} ms` : `${round(value / 1000)} s`;
  return value < 1000 ? `${round(value)}/s` : `${round(value / 1000)}k/s`;
}

/** @param {number} seconds */
function formatUtc(seconds) {
  return new Date(seconds * 1000).toISOString().slice(0, 19).replace("T", " ");
}

/** One chart with its legend and tooltip. */
class ChartView {
  /** @type {uPlot | undefined} */
  plot;
  /** The series and colors that `plot` was built for. */
  builtFor = "";
  tooltip = create("div", "tooltip");

  /**
   * @param {Element} figure
   * @param {ChartGroup} group
   * @param {Chart} chart
   */
  constructor(figure, group, chart) {
    this.figure = figure;
    this.group = group;
    this.chart = chart;
    this.observer = new ResizeObserver(() => this.plot?.setSize(this.measure()));
    this.observer.observe(figure);
  }

  measure() {
    return { width: this.figure.clientWidth, height: this.figure.matches(":first-child") ? 210 : 150 };
  }

  /**
   * @param {ChartGroup} group
   * @param {Chart} chart
   */
  update(group, chart) {
    const wanted = JSON.stringify([resolveColor("text"), chart.empty, chart.series.map(({ label, color }) => [label, color])]);
    this.group = group;
    this.chart = chart;
    if (wanted === this.builtFor) {
      this.plot?.setData(this.buildData());
      return;
    }
    const { left = -1, top = -1 } = this.plot?.cursor ?? {};
    this.builtFor = wanted;
    this.build();
    // uPlot lays itself out in a microtask.
    if (left >= 0) queueMicrotask(() => this.plot?.setCursor({ left, top }));
  }

  /**
   * Stacks are running sums, drawn from the highest down.
   * @returns {uPlot.AlignedData}
   */
  buildData() {
    const sums = this.group.times.map(() => 0);
    const columns = this.chart.series.map(({ values }) =>
      this.chart.kind === "rate" ? values.map((value, at) => (value ? (sums[at] += value) : null)) : values,
    );
    return [this.group.times, ...columns.reverse()];
  }

  /**
   * @param {Series} series
   * @param {number} index
   */
  createSwatch({ color }, index) {
    const swatch = create("i", `swatch ${this.chart.kind}${index % 2 ? " hatched" : ""}`);
    swatch.style.color = `var(--${color})`;
    return swatch;
  }

  build() {
    const { title, kind, series, empty } = this.chart;
    const legend = series.map((one, index) => create("span", "", this.createSwatch(one, index), one.label));
    this.plot?.destroy();
    this.plot = undefined;
    this.figure.replaceChildren(create("figcaption", "", create("b", "", title), ...legend));
    if (series.length === 0) {
      this.figure.append(create("p", "empty", empty));
      return;
    }
    const grid = { stroke: resolveColor("line"), width: 1 };
    const axis = { stroke: resolveColor("weak"), font: "12px system-ui, sans-serif", grid, ticks: { ...grid, size: 4 } };
    /** @type {uPlot.Series[]} */
    const drawn = series.map(({ color }, index) =>
      kind === "rate"
        ? { fill: createFill(resolveColor(color), index), width: 0, points: { show: false }, paths: uPlot.paths.bars?.({ size: [0.9, Infinity] }) }
        : { stroke: resolveColor(color), width: 2, dash: index % 2 ? [5, 3] : [], points: { show: true, size: 3, fill: resolveColor(color) } },
    );
    /** @type {uPlot.Options} */
    const options = {
      ...this.measure(),
      padding: [12, 16, 0, 0],
      tzDate: (seconds) => uPlot.tzDate(new Date(seconds * 1000), "Etc/UTC"),
      legend: { show: false },
      cursor: { y: false, points: { show: false }, drag: { x: false, y: false }, sync: { key: "time" } },
      scales: {
        x: { range: (_, min, max) => [min - this.group.step / 2, max + this.group.step / 2] },
        y: { range: (_, __, max) => [0, max * 1.1 || 1] },
      },
      axes: [
        { ...axis, size: 28, space: (_, __, ___, ____, width) => (width < 400 ? 45 : 90), values: (_, ticks, __, ___, gap) => ticks.map((tick) => formatTick(tick, gap)) },
        { ...axis, size: 62, values: (_, ticks) => ticks.map((tick) => formatValue(kind, tick)) },
      ],
      series: [{}, ...drawn.reverse()],
      hooks: { draw: [(plot) => this.drawEvents(plot)], setCursor: [(plot) => this.showTooltip(plot)] },
    };
    this.plot = new uPlot(options, this.buildData(), /** @type {HTMLElement} */ (this.figure));
    this.tooltip.hidden = true;
    this.plot.over.append(this.tooltip);
  }

  /** @param {uPlot} plot */
  drawEvents({ ctx, bbox, valToPos }) {
    const size = 5 * devicePixelRatio;
    ctx.save();
    ctx.fillStyle = ctx.strokeStyle = resolveColor("text");
    ctx.lineWidth = devicePixelRatio;
    ctx.setLineDash([size / 2, size]);
    for (const index of Object.keys(this.group.events)) {
      const x = Math.round(valToPos(this.group.times[Number(index)], "x", true)) + 0.5;
      ctx.stroke(new Path2D(`M${x} ${bbox.top}v${bbox.height}`));
      ctx.fill(new Path2D(`M${x} ${bbox.top}l${-size} ${-1.6 * size}h${2 * size}z`));
    }
    ctx.restore();
  }

  /** @param {uPlot} plot */
  showTooltip({ cursor: { idx, left = 0 }, over }) {
    this.tooltip.hidden = idx == null || left > over.clientWidth;
    if (idx == null) return;
    const { times, step, events } = this.group;
    const values = this.chart.series.map((series, index) =>
      create("div", "value", this.createSwatch(series, index), series.label, create("b", "", formatValue(this.chart.kind, series.values[idx]))),
    );
    const notes = over.matches(":hover") ? (events[idx] ?? []).map((text) => create("div", "event", `▼ ${text}`)) : [];
    if (this.chart.kind === "rate") values.reverse();
    this.tooltip.replaceChildren(create("div", "weak", `${formatUtc(times[idx] - step / 2)} UTC`), ...values, ...notes);
    const width = this.tooltip.offsetWidth;
    this.tooltip.style.left = `${Math.max(-60, left > over.clientWidth / 2 ? left - width - 12 : Math.min(left + 12, over.clientWidth - width))}px`;
  }
}

/**
 * @param {number} seconds
 * @param {number} gap The seconds between two ticks.
 */
function formatTick(seconds, gap) {
  const text = formatUtc(seconds);
  return seconds % DAY === 0 ? text.slice(5, 10) : text.slice(11, gap < 60 ? 19 : 16);
}

/**
 * Draws or updates all charts in `root`.
 * @param {Element} root
 */
export function drawCharts(root) {
  for (const [figure, view] of views) {
    if (figure.isConnected) continue;
    view.observer.disconnect();
    view.plot?.destroy();
    views.delete(figure);
  }
  for (const container of root.querySelectorAll("[data-charts]")) {
    /** @type {ChartGroup} */
    const group = JSON.parse(container.getAttribute("data-charts") ?? "");
    group.charts.forEach((chart, index) => {
      const figure = container.children[index];
      const view = views.get(figure) ?? new ChartView(figure, group, chart);
      views.set(figure, view);
      view.update(group, chart);
    });
  }
}

matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => drawCharts(document.body));
