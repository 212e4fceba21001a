// @ts-check
"use strict";
// The output of a job's ranks, with the colours and progress bars that a terminal would show.

/**
 * A line from the server. `missing` marks a notice about lines that were lost.
 * @typedef {{ time: number, text: string, rank?: number, missing?: number }} LogLine
 */

/** @typedef {{ color?: string, background?: string, isBold?: boolean, isFaint?: boolean, isItalic?: boolean, isUnderlined?: boolean }} TextStyle */

/** @typedef {{ text: string, style: TextStyle }} StyledText */

/** @typedef {{ label: string, percent: number, rest: string }} ProgressBar */

/** @typedef {{ element: HTMLElement, rank?: number, isBlank: boolean, bar?: ProgressBar }} ShownLine */

const MAX_LOG_LINES = 2000;

/** The number of existing lines that the server sends at most. */
const NUM_LOADED_LINES = 1000;

/** The distance from the end, in pixels, within which the log follows new lines. */
const FOLLOW_MARGIN = 30;

/** A control sequence with its parameters and final letter, an operating system command, or any other escape or control character. */
// oxlint-disable-next-line no-control-regex -- Matching them is the purpose.
const ESCAPE = /\x1b\[([0-?]*)[ -/]*([@-~])|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)?|\x1b[ -/]*[0-~]?|[\x00-\x08\x0b-\x1f\x7f-\x9f]/g;

/** The percentage and the bar of tqdm, which most training libraries use. Its count follows, as in `5/10`. */
const TQDM_BAR = /(\d{1,3})%\|[ #\d\u2588-\u258f]+\|(?= *[\d.]+\w*\/)/;

/** The pause in typing after which a search is sent to the server. */
const SEARCH_DELAY_MS = 300;

/** The time, level and module that start Muster's own lines. */
const LOG_PREFIX = /^\d{4}-[\d-]+T[\d:.]+Z +(INFO|WARN|ERROR) muster[\w:]*: /;

/** @type {Record<string, string>} */
const LEVEL_PREFIXES = { INFO: "", WARN: "warning: ", ERROR: "error: " };

const ANSI_COLORS = [
  "#7d848b", "#ff8a80", "#6fd08c", "#e3b341", "#7fb0ff", "#d9a5ff", "#67d4e5", "#d5d8da",
  "#9aa0a6", "#ffab9f", "#95e6ab", "#f5d072", "#a6c8ff", "#e6c4ff", "#9be5f0", "#ffffff",
];

/**
 * The changes of style that take no further parameter, by SGR code.
 * @type {Record<number, TextStyle>}
 */
const STYLE_CHANGES = {
  1: { isBold: true },
  2: { isFaint: true },
  3: { isItalic: true },
  4: { isUnderlined: true },
  22: { isBold: false, isFaint: false },
  23: { isItalic: false },
  24: { isUnderlined: false },
  39: { color: undefined },
  49: { background: undefined },
};

/**
 * Returns a colour of the 256-colour palette: 16 named ones, a cube of 6 × 6 × 6, and 24 greys.
 * @param {number} index
 * @returns {string}
 */
function paletteColor(index) {
  if (index < 16) return ANSI_COLORS[index];
  if (index >= 232) {
    const grey = 8 + 10 * (index - 232);
    return `rgb(${grey} ${grey} ${grey})`;
  }
  const levels = [36, 6, 1].map((size) => Math.floor((index - 16) / size) % 6);
  return `rgb(${levels.map((level) => (level ? 55 + 40 * level : 0)).join(" ")})`;
}

/**
 * Returns the style after a "select graphic rendition" (SGR) sequence.
 * @param {TextStyle} before
 * @param {string} parameters
 * @returns {TextStyle}
 */
function applyStyleCodes(before, parameters) {
  let style = { ...before };
  const codes = parameters.split(";").map(Number);
  const next = () => codes.shift() ?? 0;
  const nextColor = () => (next() === 5 ? paletteColor(next()) : `rgb(${next()} ${next()} ${next()})`);
  while (codes.length) {
    const code = next();
    if (code === 0) style = {};
    else if (code === 38) style.color = nextColor();
    else if (code === 48) style.background = nextColor();
    else if (code >= 30 && code <= 37) style.color = paletteColor(code - 30);
    else if (code >= 40 && code <= 47) style.background = paletteColor(code - 40);
    else if (code >= 90 && code <= 97) style.color = paletteColor(code - 82);
    else if (code >= 100 && code <= 107) style.background = paletteColor(code - 92);
    else Object.assign(style, STYLE_CHANGES[code]);
  }
  return style;
}

/**
 * Splits a line at its escape sequences, and drops them. The last part has the style in which the next line starts.
 * @param {string} line
 * @param {TextStyle} initialStyle
 * @returns {StyledText[]}
 */
function parseEscapes(line, initialStyle) {
  const parts = [];
  let style = initialStyle;
  let start = 0;
  for (const match of line.matchAll(ESCAPE)) {
    parts.push({ text: line.slice(start, match.index), style });
    if (match[2] === "m") style = applyStyleCodes(style, match[1]);
    start = match.index + match[0].length;
  }
  parts.push({ text: line.slice(start), style });
  return parts;
}

/**
 * @param {StyledText} part
 * @returns {HTMLElement}
 */
function styledSpan({ text, style }) {
  const span = el("span", {}, text);
  // The palette is light, so text on a coloured background is dark unless it has its own colour.
  span.style.color = style.color ?? (style.background ? "#16181a" : "");
  span.style.backgroundColor = style.background ?? "";
  if (style.isBold) span.style.fontWeight = "bold";
  if (style.isFaint) span.style.opacity = "0.7";
  if (style.isItalic) span.style.fontStyle = "italic";
  if (style.isUnderlined) span.style.textDecoration = "underline";
  return span;
}

/**
 * @param {string} text
 * @returns {ProgressBar | undefined}
 */
function parseProgressBar(text) {
  const match = TQDM_BAR.exec(text);
  if (!match) return undefined;
  const label = text.slice(0, match.index).trimEnd();
  const rest = text.slice(match.index + match[0].length);
  return { label, percent: Number(match[1]), rest };
}

/**
 * @param {string} label
 * @param {() => void} onSearch
 * @returns {HTMLInputElement}
 */
function searchBox(label, onSearch) {
  const box = el("input", { type: "search", placeholder: label, "aria-label": label[0].toUpperCase() + label.slice(1) });
  let timer = 0;
  box.addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(() => box.isConnected && onSearch(), SEARCH_DELAY_MS);
  });
  return box;
}

class Logs { // oxlint-disable-line no-unused-vars -- job.js uses it.
  /**
   * @param {string} job
   * @param {() => void} onFilterChange Called once `filter` has another value.
   */
  constructor(job, onFilterChange) {
    this.onFilterChange = onFilterChange;
    this.rankKey = `rank of ${job}`;
    /** The rank to show, "" for all, or null if nobody has chosen. */
    this.chosenRank = sessionStorage.getItem(this.rankKey);
    /** @type {ShownLine[]} */
    this.lines = [];
    /**
     * The style in which each rank's next line starts.
     * @type {Map<number | undefined, TextStyle>}
     */
    this.styles = new Map();

    this.search = searchBox("search the logs", onFilterChange);
    this.rank = el("select", { "aria-label": "Rank" }, el("option", { value: "" }, "all ranks"));
    this.rank.addEventListener("change", () => {
      this.chosenRank = this.rank.value;
      sessionStorage.setItem(this.rankKey, this.rank.value);
      onFilterChange();
    });
    this.follow = el("input", { type: "checkbox", checked: "" });
    this.follow.addEventListener("change", () => this.scrollIfFollowing());
    this.output = el("div", { class: "output", role: "log", "aria-live": "off", "aria-label": "Logs", tabindex: "0" });
    this.output.addEventListener("scroll", () => this.stopFollowingIfScrolledUp());
    this.followedScrollTop = 0;
    this.isScrollPending = false;

    const controls = el("p", { class: "option" }, this.search, this.rank, el("label", {}, this.follow, " follow"));
    this.command = el("code", {}, shellCommand(["muster", "logs", job]));
    this.status = el("p", { class: "legend" });
    this.numReceived = 0;
    this.place = el("section", {}, el("h2", {}, "Logs"), controls, this.output, this.status);
  }

  /** @returns {{ text: string, rank?: string }} The parameters with which the server selects the lines. */
  get filter() {
    return { text: this.search.value, ...(this.chosenRank ? { rank: this.chosenRank } : {}) };
  }

  /** @returns {void} */
  clear() {
    this.lines = [];
    this.styles.clear();
    this.output.replaceChildren();
    this.numReceived = 0;
    this.status.textContent = this.search.value ? "Searching" : "Loading";
  }

  /**
   * @param {number} numRanks
   * @param {number | null} failedRank The rank that is shown by default, because the others may have buried its error.
   * @returns {void}
   */
  offerRanks(numRanks, failedRank) {
    if (this.chosenRank === null && failedRank !== null && numRanks > 1) {
      this.chosenRank = String(failedRank);
      this.onFilterChange();
    }
    // An earlier job with this name may have had more ranks.
    const count = Math.max(numRanks, Number(this.chosenRank) + 1);
    for (let rank = this.rank.options.length - 1; rank < count; rank += 1) {
      this.rank.append(el("option", { value: rank }, `rank ${rank}`));
    }
    this.rank.value = this.chosenRank ?? "";
    this.rank.hidden = this.rank.options.length <= 2;
  }

  /**
   * @param {LogLine[]} lines
   * @returns {void}
   */
  append(lines) {
    for (const line of lines) this.appendLine(this.render(line));
    const excess = this.lines.splice(0, Math.max(0, this.lines.length - MAX_LOG_LINES));
    for (const { element } of excess) element.remove();
    this.numReceived += lines.length;
    if (this.numReceived >= NUM_LOADED_LINES) this.status.replaceChildren("Earlier lines may not be loaded. For all, run ", this.command, ".");
    else if (this.numReceived) this.status.textContent = "";
    else this.status.textContent = this.search.value ? "No line matches the search." : "No output.";
    this.scrollIfFollowing();
  }

  /**
   * @param {LogLine} line
   * @returns {ShownLine}
   */
  render({ time, text, rank, missing }) {
    const message = text.replace(LOG_PREFIX, (_, level) => LEVEL_PREFIXES[level]);
    const parts = parseEscapes(message, this.styles.get(rank) ?? {});
    this.styles.set(rank, parts[parts.length - 1].style);
    const plainText = parts.map((part) => part.text).join("");
    const bar = parseProgressBar(plainText);
    const content = bar
      ? [`${bar.label} ${bar.percent}% `.trimStart(), el("progress", { max: 100, value: bar.percent }), bar.rest]
      : parts.filter((part) => part.text).map(styledSpan);
    const prefix = el("span", { class: "prefix" }, `${clock(time)} ${missing ? "warning:" : `[${rank}]`} `);
    return { element: el("div", {}, prefix, ...content), rank, isBlank: !plainText, bar };
  }

  /**
   * @param {ShownLine} line
   * @returns {void}
   */
  appendLine(line) {
    const position = this.findEarlierState(line);
    if (position === undefined) {
      this.lines.push(line);
      this.output.append(line.element);
    } else {
      this.lines[position].element.replaceWith(line.element);
      this.lines[position] = line;
    }
  }

  /**
   * Finds the line that a progress bar has overwritten in the terminal. Only other bars and blank lines may follow it.
   * @param {ShownLine} line
   * @returns {number | undefined}
   */
  findEarlierState({ rank, bar }) {
    if (!bar) return undefined;
    for (let position = this.lines.length - 1; position >= 0; position -= 1) {
      const earlier = this.lines[position];
      if (earlier.rank !== rank || earlier.isBlank) continue;
      if (!earlier.bar) return undefined;
      if (earlier.bar.label !== bar.label) continue;
      const isSameBar = earlier.bar.percent < 100 && earlier.bar.percent <= bar.percent;
      return isSameBar ? position : undefined;
    }
    return undefined;
  }

  /**
   * Scrolls at most once per frame, because each scroll lays out all lines.
   * @returns {void}
   */
  scrollIfFollowing() {
    if (this.isScrollPending) return;
    this.isScrollPending = true;
    requestAnimationFrame(() => {
      this.isScrollPending = false;
      if (!this.follow.checked) return;
      this.output.scrollTop = this.output.scrollHeight;
      this.followedScrollTop = this.output.scrollTop;
    });
  }

  /** @returns {void} */
  stopFollowingIfScrolledUp() {
    const { scrollTop, scrollHeight, clientHeight } = this.output;
    if (scrollTop + clientHeight >= scrollHeight - FOLLOW_MARGIN) {
      this.follow.checked = true;
      this.followedScrollTop = scrollTop;
    } else if (scrollTop < this.followedScrollTop) {
      this.follow.checked = false;
    }
  }
}
