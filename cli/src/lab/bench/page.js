/* The HTML report of kv bench. */

function plots({ over_time: seconds, operations, servers_over_time: looks }) {
  const overTime = (name, value) => ({ name, points: seconds.map((second, number) => [number + 0.5, value(second)]) });
  const rates = [overTime("done", (second) => second.done)];
  if (seconds.some((second) => second.failed)) rates.push(overTime("failed", (second) => second.failed));
  const latencies = [
    overTime("median", (second) => second.p50_ms),
    overTime("99 %", (second) => second.p99_ms),
    overTime("longest", (second) => second.max_ms),
  ];
  const shares = operations.map(({ name, percentiles }) => ({ name, points: percentiles.filter(([share]) => share < 1) }));
  const cards = [
    plot("Operations a second", "seconds", linear, linear, rates),
    plot("Latency over time, ms", "seconds", linear, logarithmic, latencies),
    plot("Latency by percentile, ms", "share of operations within the time", nines, logarithmic, shares),
  ];
  const names = [...new Set(looks.flatMap((look) => Object.keys(look.nodes)))].sort();
  const usage = (title, value, scale = linear, canBeAdded = true) => {
    const line = (name, of) => ({
      name,
      points: looks.map((look) => [look.at_seconds, of(look.nodes)]).filter(([, figure]) => figure !== null && figure !== undefined),
    });
    const each = names.map((name) => line(name, (nodes) => nodes[name] && value(nodes[name])));
    // More lines could not be told apart. A sum without one of the nodes would show a dip that did not happen.
    const sum = line("all nodes", (nodes) => {
      const figures = names.map((name) => nodes[name] && value(nodes[name]));
      return figures.some((figure) => figure === null || figure === undefined) ? null : figures.reduce((one, other) => one + other, 0);
    });
    return names.length > 5 && canBeAdded ? plot(title, "seconds", linear, scale, [sum]) : plot(title, "seconds", linear, scale, each);
  };
  if (names.length) {
    cards.push(
      usage("CPU use of the nodes, cores", (used) => used.cpu_cores),
      usage("Memory of the nodes, MiB", (used) => used.resident_bytes && used.resident_bytes / 2 ** 20),
      usage("Index backlog, records", (used) => used.index_backlog),
      usage("Syncs a second", (used) => used.syncs_per_second),
    );
    if (names.length <= 5) cards.push(usage("Sync, 99th percentile, ms", (used) => used.sync_p99_ms, logarithmic, false));
  }
  return html("div", { class: "plots" }, ...cards);
}

/* Tiles and tables */

function tiles({ operations, servers }) {
  const sum = operations.reduce((sum, operation) => sum + operation.per_second, 0);
  const worst = Math.max(0, ...operations.map((operation) => operation.latency_ms.p99));
  return html("div", { class: "tiles" },
    tile(count(sum), "operations a second"),
    tile(`${worst.toFixed(2)} ms`, "99th percentile"),
    tile(fixed(servers.cpu_us_per_operation, 1, " µs"), "CPU of all nodes per operation"),
    tile(fixed(servers.all.syncs_per_second, 0), "syncs a second, all nodes"),
    tile(fixed(servers.all.sync_p50_ms, 2, " ms"), "sync, median"),
    tile(fixed(servers.all.records_per_sync, 1), "records per sync"));
}

function operations(workload) {
  const columns = ["operation", "count", "per second", "mean ms", "p50", "p90", "p95", "p99", "p99.9", "max", "failed"];
  return table(columns, workload.operations.map(({ name, count: done, per_second, latency_ms: ms, failures }) => [
    name, count(done), count(per_second),
    ...[ms.mean, ms.p50, ms.p90, ms.p95, ms.p99, ms.p999, ms.max].map((latency) => latency.toFixed(2)),
    count(Object.values(failures).reduce((sum, number) => sum + number, 0)),
  ]));
}

function nodes({ servers, generator_cores }) {
  const columns = [
    "node", "CPUs", "syncs/s", "sync p50 ms", "p99 ms", "time in syncs", "records/sync", "to peers/s", "memory", "index backlog",
  ];
  const rows = [...Object.entries(servers.nodes), ["all nodes", servers.all]].map(([name, cost]) => [
    name, fixed(cost.cpu_cores, 2), fixed(cost.syncs_per_second, 0), fixed(cost.sync_p50_ms, 2), fixed(cost.sync_p99_ms, 2),
    percent(cost.sync_share), fixed(cost.records_per_sync, 1), bytes(cost.peer_bytes_per_second), bytes(cost.resident_bytes),
    known(cost.index_backlog, count),
  ]);
  const generator = `The load generator used ${generator_cores.toFixed(2)} of its one CPU core.`;
  return table(columns, rows, html("p", { class: "muted" }, generator));
}

function section(workload) {
  const { settings, seconds, remarks } = workload;
  const load = settings.rate === null
    ? `${count(settings.in_flight)} in flight (closed loop)`
    : `${count(settings.rate)} operations a second (open loop), at most ${count(settings.in_flight)} in flight; latency counts from the scheduled time`;
  const keys = `${count(settings.keys)} keys, ${bytes(settings.value_bytes)} values, ${settings.distribution} distribution`;
  return [
    html("h2", {}, settings.workload),
    html("p", { class: "muted" }, `${load}; ${keys}; ${seconds.toFixed(1)} s measured after ${settings.warmup_seconds.toFixed(1)} s of warm-up`),
    ...remarks.map((remark) => html("p", { class: "bad" }, remark)),
    tiles(workload), plots(workload), operations(workload), nodes(workload),
  ];
}

const { check } = report;
document.title = `kv bench: ${report.workloads.map((workload) => workload.settings.workload).join(", ")}`;
document.querySelector("main").replaceChildren(
  html("h1", {}, document.title),
  html("p", { class: "muted" }, `cluster ${report.cluster} of ${plural(report.nodes, "node")}, ${report.transport}`),
  html("p", { class: check.siblings + check.missing ? "bad" : "muted" },
    `${count(check.read)} of ${plural(check.keys, "key")} read back at the end: ${plural(check.siblings, "sibling")}, ${count(check.missing)} missing`),
  ...report.workloads.flatMap(section));
