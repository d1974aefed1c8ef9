// The load of the benchmarks: a fixed number of requests in flight, over a fixed set of keys.

export interface Load {
  requests: number;
  inFlight: number;
  keys: number;
}

export async function runLoad({ requests, inFlight, keys }: Load, send: (key: string) => Promise<unknown>): Promise<void> {
  let next = 0;
  const work = async () => {
    while (next < requests) await send(`load/${next++ % keys}`);
  };
  await Promise.all(Array.from({ length: inFlight }, work));
}
