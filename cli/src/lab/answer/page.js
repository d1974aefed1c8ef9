/* The HTML report of a scenario. */

const seconds = (us) => us / 1e6;
const duration = (us) => (us >= 1e6 ? `${seconds(us).toFixed(1)} s` : `${+(us / 1e3).toPrecision(3)} ms`);
// Sentences put commands and settings between backticks.
const sentence = (text, attributes = {}) =>
  html("p", attributes, ...text.split("`").map((part, place) => (place % 2 ? html("code", {}, part) : part)));
const words = (title, sentences) => html("div", { class: "card" }, html("h3", {}, title), ...sentences.map((text) => sentence(text)));

function grid({ title, columns, rows, is_of_words, notes }) {
  const drawn = table(columns, rows);
  drawn.className = is_of_words ? "table left" : "table";
  return html("div", { class: "card" }, html("h3", {}, title), drawn, ...notes.map((note) => sentence(note, { class: "note" })));
}

// One lane for each action, with a bar for each occurrence.
function timeline(incidents, time) {
  const lanes = [...new Set(incidents.map((incident) => incident.words))];
  const drawing = svg("svg", { role: "img", "aria-label": "What happened", style: `height: ${lanes.length * 30 + 4}px` });
  fit(drawing, (width) => {
    const across = (us) => LEFT + time.place(seconds(us)) * (width - LEFT - RIGHT);
    drawing.replaceChildren(...lanes.flatMap((name, lane) => {
      const spans = incidents.filter((incident) => incident.words === name);
      const begin = across(spans[0].at_us);
      const place = begin + name.length * 7 < width ? { x: begin } : { x: width - RIGHT, "text-anchor": "end" };
      return [
        svg("path", { class: "grid", d: `M${LEFT} ${lane * 30 + 24}H${width - RIGHT}` }),
        svg("text", { class: "label", y: lane * 30 + 15, ...place }, name),
        ...spans.map(({ at_us, until_us }) =>
          svg("rect", { class: "lane", x: across(at_us), y: lane * 30 + 20, width: Math.max(2, across(until_us) - across(at_us)), height: 8, rx: 2 },
            svg("title", {}, `${duration(at_us)} to ${duration(until_us)}`))),
      ];
    }));
  });
  const note = html("p", { class: "note" }, "The same times are shaded in the plots below.");
  return html("div", { class: "card" }, html("h3", {}, "What happened"), note, drawing);
}

function plots({ scenario, incidents, moments, looks, violation }) {
  const end = seconds(Math.max(scenario.time_us, looks.at(-1)?.at_us ?? 0));
  const step = round(end / 12);
  const marks = Array.from({ length: Math.floor(end / step) + 1 }, (_, mark) => [mark * step, short(mark * step)]);
  const time = { marks, place: (value) => value / end };
  const bands = incidents.map(({ at_us, until_us }) => [seconds(at_us), seconds(until_us)]);
  const mark = violation ? Math.min(end, seconds(violation.at_us)) : undefined;
  const line = (name, list, value) => ({ name, points: list.map((one) => [seconds(one.at_us), value(one)]) });
  const over = (title, note, scale, ...series) => plot(title, "seconds", () => time, scale, series, { bands, mark, note, height: 170 });
  const whole = (values) => {
    const most = Math.max(scenario.n, ...values);
    return { marks: Array.from({ length: most + 1 }, (_, copies) => [copies, `${copies}`]), place: (copies) => copies / most };
  };
  const share = () => ({ marks: [0, 25, 50, 75, 100].map((part) => [part, `${part}`]), place: (part) => part / 100 });
  return [
    ...(incidents.length ? [timeline(incidents, time)] : []),
    over("Latency, ms", "Latency by the request's start time, including retries. The scale is logarithmic.", logarithmic,
      line("median", moments, (moment) => moment.p50_us / 1e3), line("longest", moments, (moment) => moment.longest_us / 1e3)),
    over("Availability, %", "The share of requests that succeeded. The two lines may overlap.", share,
      line("succeeded", moments, (moment) => moment.done * 100), line(`within ${duration(scenario.workload.late_us)}`, moments, (moment) => moment.in_time * 100)),
    over("Divergence, %", "The share of keys whose latest write is missing on an owner. It must return to 0. Only writes at least a second old count, so the line lags by a second.", (values) => linear([5, ...values]),
      line("keys behind", looks, (look) => look.behind * 100)),
    over("Redundancy, copies", "The number of running nodes that hold the least replicated key. At 1, losing another disk may lose a write. Only writes at least a second old count.", whole,
      line("fewest copies", looks, (look) => look.copies)),
  ];
}

function verdict({ violation, unmet, replay, figures }) {
  const faults = [...(violation ? [`Violated: ${violation.sentence}`] : []), ...unmet.map((text) => `Not as expected: ${text}.`)];
  const said = faults.map((text) => sentence(text, { class: "verdict bad" }));
  const kept = figures.lost ? "writes were lost only where all their disks were destroyed" : "nothing acknowledged was lost";
  if (!said.length) said.push(sentence(`No guarantee was broken: ${kept}, and all replicas converged.`, { class: "verdict good" }));
  return [...said, sentence(`Run it again: \`${replay}\``, { class: "muted" })];
}

function story({ story: told, last_events: events }) {
  const trace = html("details", {}, html("summary", {}, "Last events on the nodes"), html("pre", {}, events.join("\n")));
  const card = told ? grid(told) : events.length ? html("div", { class: "card" }) : null;
  if (events.length) card.append(trace);
  return card ? [card] : [];
}

function section(answer, heading) {
  const { name, stage, seed, scenario, figures, violation } = answer;
  return html("section", {},
    html(heading, {}, name),
    sentence(scenario.about),
    html("p", { class: "muted" }, `${answer.setting} ${stage === "simulator" ? "Simulated" : "On real processes"}, seed ${seed}.`),
    ...verdict(answer),
    html("div", { class: "tiles" },
      tile(count(figures.refused + figures.unknown), `of ${plural(figures.requests, "request")} failed`),
      tile(count(figures.stale), `of ${plural(figures.reads, "read")} were stale`),
      tile(duration(figures.gap_us), "longest time a key could not be written"),
      tile(`${figures.copies} of ${scenario.n}`, "copies at the worst moment"),
      tile(figures.complete_us === null ? (violation ? "not known" : "never") : duration(figures.complete_us), "to recover after the last step")),
    html("div", { class: "stack" }, ...(violation ? story(violation) : [])),
    html("div", { class: "words" }, words("What clients saw", answer.clients), words("What the cluster did", answer.cluster)),
    html("div", { class: "stack" }, ...plots(answer), ...answer.grids.map(grid), words("Limitations", answer.caveats)));
}

const TERMS = [
  ["n, r, w", "Replication factor and quorums: each key has n replicas. A read waits for r replies, and a write until w nodes have it on disk."],
  ["Owner", "One of the n nodes that store a replica of a key."],
  ["Fallback, hint", "Hinted handoff: a fallback node accepts a write for an unreachable owner, and keeps it as a hint until the owner returns."],
  ["Siblings", "Concurrently written values of one key. All are kept."],
  ["Stale", "A read that lacks a write which was acknowledged before the read began."],
  ["Cut", "A network partition between these nodes and the others. Clients still reach both sides."],
  ["Property", "A guarantee that is checked at every answer, such as P1: no acknowledged write is lost."],
  ["Seed", "The number that determines every random choice in a run."],
];
const terms = html("div", { class: "card" }, html("h3", {}, "Glossary"),
  ...TERMS.map(([term, meaning]) => html("p", { class: "note" }, html("b", {}, `${term}. `), meaning)));

const { answers, overview, findings } = report;
document.title = overview ? `Kvorum: ${plural(answers.length, "run")}` : `Kvorum: ${answers[0].name}`;
document.querySelector("main").replaceChildren(
  ...(overview ? [html("section", {}, html("h1", {}, document.title), ...findings.map((text) => sentence(text)), grid(overview))] : []),
  ...answers.map((answer) => section(answer, overview ? "h2" : "h1")),
  terms);
