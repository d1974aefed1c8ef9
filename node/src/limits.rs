//! Bounds on everything in a node that could grow, each with its reason. What bounds a single request (its value, its deadline, its
//! batch or page) stands in [`kvorum_protocol::limits`].

use kvorum_protocol::limits as protocol;

/// Client requests that one engine works on at once, the items of batches and requests forwarded by peers included. Each holds a few
/// hundred bytes and a reference to its value; beyond this many, waiting only adds to the latency of all.
pub const MAX_REQUESTS: usize = 16_384;

/// Requests of peers (replicate, fetch, scan) that one engine works on at once. Counted apart from [`MAX_REQUESTS`], so that a flood of
/// clients at one node cannot stop it from serving the coordinators of the other nodes.
pub const MAX_REPLICA_TASKS: usize = 65_536;

/// When a client that met [`MAX_REQUESTS`] may try again: about the time in which a full house drains on a loaded node.
pub const RETRY_AFTER_MS: u32 = 50;

/// Forwarded requests that are remembered, so that a second copy of one is not carried out again. A copy that comes after so many
/// others is past its deadline.
pub const HEARD_FORWARDS: usize = 4_096;

/// Times that a request may be passed on. The receiving node forwards once; the second hop covers the moment in which two nodes hold
/// different layouts. More would only chase one's own tail.
pub const MAX_HOPS: u8 = 2;

/// Scans behind one page of a listing. Only long runs of tombstones need more than a few for each node; past the bound the page is cut
/// short, and its token continues.
pub const MAX_LIST_SCANS: usize = 4_096;

/// Scans behind one page of prefixes, or of keys with siblings or open uploads, each of which looks at many keys and may find none: about a second's work. Past it the
/// page is cut short, however little was found.
pub const MAX_RARE_KEY_SCANS: usize = 64;

/// How long a replica may take to begin a repair that it is sent. A repair serves no request any more, so no client's deadline bounds
/// it; what is refused as too late here, the next read or the comparison of replicas finds again.
pub const REPAIR_DEADLINE_MS: u32 = 5_000;

/// The part of a write's time, one in this many, after which fallbacks are called in for owners that have not answered. Longer than a
/// busy owner takes: a copy too many is more work for a cluster that is slow because it has too much of it.
pub const STAND_IN_SHARE: u64 = 4;

/// How long a write waits at least, in milliseconds, before it looks again for owners and fallbacks that have not answered: time for a
/// fallback that was called in to do so.
pub const STAND_IN_AGAIN_MS: u64 = 50;

/// Fallbacks per hundred writes that may be called in for owners that are slow, but write. Without the bound a cluster whose owners are
/// overloaded sends every write to fallbacks as well, which adds as much work again to what is too much already.
pub const SLOW_OWNER_PERCENT: u32 = 5;

/// Fallbacks that may be saved up for that, in hundredths: what a pause of one owner needs at once.
pub const SLOW_OWNERS_SAVED: u32 = 1_000;

/// Hint deliveries that an idle node takes from one peer at a time: enough to fill its batches over a network with a latency of some
/// milliseconds.
pub const DELIVERY_CREDIT: u32 = 64;

/// How long a delivered hint may take to become durable at its owner before it is sent again, in milliseconds.
pub const DELIVERY_DEADLINE_MS: u32 = 5_000;

/// Keys in a page of hints: a few rounds of deliveries.
pub const HINT_PAGE: usize = 256;

/// The first pause after a hint could not be delivered, in milliseconds. It doubles until one is delivered.
pub const DELIVERY_REST_MS: u64 = 250;

/// The longest such pause, in milliseconds. A record that its owner always refuses costs one message in this time.
pub const DELIVERY_REST_LONGEST_MS: u64 = 30_000;

/// How long an answer in a session waits for owners that nobody needs but the session, in milliseconds: longer than the last of three
/// healthy owners takes after the second.
pub const SESSION_PATIENCE_MS: u64 = 20;

/// How long a read that could answer but for its own record waits for it, before it asks other owners for theirs: longer than a healthy
/// disk takes, less than a person notices.
pub const OWN_READ_PATIENCE_MS: u32 = 10;

/// How long a peer that was asked something may say nothing at all before it counts as silent, in milliseconds: longer than a living
/// one is ever still, much shorter than it takes until a dead one is declared down.
pub const SILENCE_MS: u64 = 200;

/// How long after the last question, in milliseconds, that says anything: then it is time to ask again.
pub const SILENCE_MEMORY_MS: u64 = 1_000;

/// Answers of one peer that its latency remembers before old ones weigh half: some seconds of a busy node.
pub const LATENCY_MEMORY: u32 = 2_048;

/// Answers of a peer from which on its 95th percentile is believed. Fewer hold too few slow ones to tell where that is.
pub const LATENCY_SAMPLES: u32 = 64;

/// Hedges per hundred reads that are passed on. A slow node is one of a few, and its slowest twentieth is what hedging is for; without
/// the bound a cluster that is slow as a whole would be asked everything twice.
pub const HEDGE_PERCENT: u32 = 5;

/// Hedges that may be saved up, in hundredths: what a pause of one node needs at once.
pub const HEDGES_SAVED: u32 = 1_000;

/// Failures in a row of requests that were passed on to a peer, from which on it is asked last. Fewer would be met by chance when every
/// node is busy.
pub const BREAKER_FAILURES: u32 = 5;

/// For how long a peer is asked last at first, in milliseconds: a pause of its process or a burst is over by then.
pub const BREAKER_FIRST_MS: u64 = 500;

/// For how long a peer is asked last at most, in milliseconds: so long at worst the others do its share of coordinating after it has
/// recovered.
pub const BREAKER_LONGEST_MS: u64 = 30_000;

/// A peer that was given less than this, in milliseconds, and did not answer has not failed: the client was impatient.
pub const BREAKER_PATIENCE_MS: u64 = 100;

/// Keys that one step of an ordered repair repairs at a time: enough to fill a batch of each owner's disk, and few beside clients'
/// requests.
pub const REPAIR_KEYS: usize = 16;

/// Steps of ordered repairs that run on one node at a time. Each holds a page of keys. An operator repairs one partition after the
/// other.
pub const REPAIR_STEPS: usize = 8;

/// How long an ordered repair waits before it asks a busy owner again, in milliseconds.
pub const REPAIR_PAUSE_MS: u64 = 250;

/// Events of keys that an engine remembers, to explain what a key holds. 96 bytes each: some minutes of a quiet node, a fraction of a
/// second of a busy one, and whoever asks is told how far back it goes.
pub const EVENTS: usize = 4_096;

/// Milliseconds between two questions to a peer for its clock. A clock that was set counts as it was for so long; in that time quartz
/// drifts by less than a millisecond.
pub const ASK_CLOCK_EVERY_MS: u64 = 10_000;

/// Peers that a node asks for their clocks, or exchanges with, at the full rate. With more the intervals grow in proportion, so that an idle
/// node sends as much in a cluster of hundreds as in one of ten.
pub const PEERS_AT_FULL_RATE: u64 = 9;

/// Milliseconds after which a peer is asked for its clock again that has not answered.
pub const ASK_CLOCK_AGAIN_MS: u64 = 1_000;

/// Milliseconds between two exchanges with an owner that held the same. Each costs one small question and answer. A difference that
/// nothing else repairs lasts about this long.
pub const EXCHANGE_EVERY_MS: u64 = 10_000;

/// How many times sooner the next exchange comes after one that found something or was broken off, or when the peer has come up.
pub const EXCHANGES_SOONER: u64 = 10;

/// How long concurrent writes have to arrive before a difference is examined, in milliseconds: longer than a replica's disk takes, and
/// a small part of the interval between exchanges.
pub const EXCHANGE_SETTLE_MS: u64 = 500;

/// How long an exchange waits for an answer, in milliseconds. A silent peer's claim on a partition ends after the same time.
pub const EXCHANGE_SILENCE_MS: u64 = 5_000;

/// How long an exchange waits for its repairs before it checks again whether any is left, in milliseconds.
pub const EXCHANGE_PATIENCE_MS: u64 = 5_000;

/// Keys that a node repairs in exchanges at a time: enough to keep the disks of both owners busy with small records, and so few that
/// clients hardly notice.
pub const EXCHANGE_REPAIRS: usize = 32;

/// Damaged records that wait to be healed. The store starts a refill if there are about as many.
pub const HEALS: usize = 4_096;

/// Records that are healed at a time: a damaged part of a disk is healed in seconds, and clients hardly notice.
pub const HEALS_AT_ONCE: usize = 8;

/// How long the other owners may take to send what they hold of a damaged record, in milliseconds.
pub const HEAL_DEADLINE_MS: u32 = 2_000;

/// The first pause after an attempt to heal a record that some owner did not answer, in milliseconds. It doubles each time.
pub const HEAL_REST_MS: u64 = 500;

/// The longest such pause, in milliseconds. It ends early when a peer comes up.
pub const HEAL_REST_LONGEST_MS: u64 = 60_000;

/// Steps of background work (a hint delivered, a key repaired) that a node may always start in a second: less than a hundredth of what
/// one processor does, and a hundred thousand keys within minutes.
pub const STEPS_LEAST_PER_S: u64 = 200;

/// Steps per second at a node's start, before the effect on its clients was measured.
pub const STEPS_FIRST_PER_S: u64 = 1_000;

/// The largest number of steps per second: more than today's hardware does if it does nothing else.
pub const STEPS_MOST_PER_S: u64 = 50_000;

/// The size up to which a record is one step. A larger one counts as several.
pub const STEP_BYTES: u64 = 8 * 1024;

/// How far back unused steps may be made up for, in nanoseconds. A machine that is woken a little late loses none, and no burst is
/// longer than a sync of the disk.
pub const STEPS_SAVED_NS: u64 = 5_000_000;

/// A peer may have this part of a second's steps in flight here, one in so many: those of ten milliseconds, in which each is done.
pub const CREDIT_SHARE: u64 = 100;

/// Milliseconds from one rest of all background work to the next. What requests take without it changes within seconds.
pub const REST_EVERY_MS: u64 = 5_000;

/// The length of a rest, in milliseconds: enough for some hundred requests, and a twentieth of the time of background work.
pub const REST_MS: u64 = 250;

/// How often the pace of background work is adjusted, in milliseconds. Its effect on requests shows within this time.
pub const LOOK_MS: u64 = 100;

/// How much longer a request may always take because of background work, in microseconds: nobody notices it, and a read from memory
/// takes less.
pub const UNFELT_US: u64 = 500;

/// How long background work is reported as yielding after its pace was lowered, in milliseconds.
pub const YIELDING_MS: u64 = 5_000;

/// The rate of scrubs in this time, in percent.
pub const YIELDING_SCRUB_PERCENT: u8 = 25;

/// How long a kind of background work keeps its share of the pace after it last asked for a step, in milliseconds.
pub const ASKED_LATELY_MS: u64 = 1_000;

/// How long a machine waits at most before it asks again for a step, in milliseconds. Paused work always waits so long.
pub const LONGEST_TURN_MS: u64 = 500;

/// How long a task counts as running after its last step, in milliseconds: longer than any task waits for an answer.
pub const TASK_MEMORY_MS: u64 = 6_000;

/// The time over which the rate of a task is measured, in milliseconds.
pub const RATE_MS: u64 = 2_000;

/// The work of finding and reading a record, as bytes of a step: reading five small ones is as much work as delivering one.
pub const LOOKUP_BYTES: usize = 1_600;

/// Records of one other owner that a refill merges at a time: enough for the disk to sync many at once.
pub const REFILL_RECORDS: usize = 64;

/// How long a refill waits before it writes a record again that the store refused, in milliseconds.
pub const REFILL_PAUSE_MS: u64 = 50;

/// How long a refill waits for a page, in milliseconds. The owner sends it when its own clients leave room. If it has died, the
/// membership reports that.
pub const REFILL_SILENCE_MS: u64 = 30_000;

/// The pause of a refill when its node or the other owner is overloaded, in milliseconds.
pub const REFILL_REST_MS: u64 = 500;

/// Milliseconds between two sweeps for tombstones that can be reclaimed: a small part of the time for which they rest.
pub const RECLAIM_EVERY_MS: u64 = 15_000;

/// How long tombstones rest after all owners hold them, in milliseconds. A request that was sent before the delete may take its whole
/// deadline, may be retried within the retry window, and may have been forwarded with a stamp that is still valid.
pub const RECLAIM_REST_MS: u64 =
    (protocol::DEADLINE_MAX_MS + protocol::RETRY_WINDOW_MS) as u64 + STAMP_MS;

/// For how long a stamp is good that a node gives to whoever passes writes on to it, in milliseconds. The next write after that takes
/// one more way there and back.
pub const STAMP_MS: u64 = 10_000;

/// How long a reclaim round waits for an answer before it is broken off, in milliseconds.
pub const RECLAIM_SILENCE_MS: u64 = 10_000;

/// Steps of one sweep over all partitions. An idle node wakes up four times a second for it.
pub const RECLAIM_STEPS: usize = 60;

/// Reclaim rounds that a node leads at a time, and that may wait for it to settle. Most of them rest.
pub const RECLAIM_ROUNDS: usize = 4_096;

/// Tombstones of one round. With a thousand partitions, ten thousand deletes per second are reclaimed as they come.
pub const RECLAIM_PAGE: u32 = 1_024;

/// Bytes of the tombstones of all rounds of a node. They wait in memory with their keys until they have rested: two hundred thousand
/// with usual keys. Further ones wait for these.
pub const RECLAIM_BYTES: usize = 32 * 1024 * 1024;

/// The size of a tombstone without its key, roughly.
pub const TOMBSTONE_BYTES: usize = 128;

/// Rounds of a node that confirm tombstones at a time. A few are enough to use all steps of background work.
pub const RECLAIM_CONFIRMING: usize = 8;

/// Tombstones of one round that an owner removes at a time: a batch for its disk, and few beside clients' requests.
pub const RECLAIM_DROPS: usize = 32;

/// Clock entries of reclaimed tombstones that an owner remembers for sessions: two megabytes, for some ten thousand deletes.
pub const RECLAIMED_ENTRIES: usize = 32_768;

/// Tombstones of one round that are confirmed at a time. Each takes a few small messages.
pub const RECLAIM_CONFIRMS: usize = 4;

/// After how many of their turns an owner leads a round although others come before it: they may lack the tombstones that it has.
pub const RECLAIM_LEFT: u64 = 4;

/// Processes of one peer whose late messages are refused. Messages of earlier ones cannot be in flight any more.
pub const RECLAIM_LIVES: usize = 16;

/// Bytes of clients' pieces and ranges that a node has under way at once, with what is computed from them: a few for each of a few clients.
pub const BULK_BYTES: usize = 64 * 1024 * 1024;

/// How long a holder of fragments may take to answer a read before others are read beside it, in milliseconds. Longer than a disk takes that
/// is busy with a sync, and short beside the time in which a silent node is noticed.
pub const HOLDER_PATIENCE_MS: u64 = 250;

/// How long a holder that was full or silent is asked last, in milliseconds.
pub const HOLDER_AVOIDED_MS: u64 = 10_000;

/// Questions about fragments that wait for a node's disk. Each holds a megabyte at most.
pub const FRAGMENT_JOBS: usize = 256;

/// Uploads of which is remembered where their fragments lie.
pub const LOCATED_UPLOADS: usize = 64;

/// How long it is believed where they lie, in milliseconds: readers find fragments that have moved without a detour after that.
pub const LOCATED_MS: u64 = 60_000;

/// How long it may take to find out what became of an upload, in milliseconds.
pub const JUDGE_DEADLINE_MS: u32 = 5_000;

/// How long one step of looking after fragments may take, in milliseconds. The scheduler may have it wait, and what it asks for has deadlines of
/// its own; this ends what was forgotten.
pub const TEND_DEADLINE_MS: u64 = 60 * 60 * 1_000;

/// Milliseconds between two rounds in which a node looks after the fragments that it holds: so soon replaced values give their space back.
pub const ROUND_MS: u64 = 60_000;

/// A round may take one part in this many of the time. With many values they follow each other less often.
pub const ROUND_SHARE: u64 = 20;

/// How long a node may be away before its fragments are computed anew for others, in milliseconds: longer than a restart or an update takes.
pub const HOLDER_AWAY_MS: u64 = 15 * 60 * 1_000;

/// How soon fragments are looked after when a node has come back, in milliseconds: others may come back with it.
pub const HURRY_MS: u64 = 2_000;

/// Records for whose spent clock entries somebody waits. Of more, the others come later.
pub const RECORDS_TO_PRUNE: usize = 1_000;

/// How long a fragment stays that nobody goes on writing, in milliseconds: longer than a slow client takes for a piece.
pub const UNSEALED_MS: u64 = 10 * 60 * 1_000;

/// The same on a node that leaves, which waits for it, and after a request for the part has failed. A client that is slower sends its part
/// again.
pub const UNSEALED_SHORT_MS: u64 = 15_000;

/// Parts that were given up, and whose late pieces are refused. Beyond so many, such a piece begins a file that expires.
pub const GIVEN_UP_PARTS: usize = 1_024;

/// How soon a node that has started asks its peers again whether it lacks fragments, in milliseconds. The pause grows with time.
pub const STARTUP_ASK_MS: u64 = 50;

/// How long it waits for members to connect before it takes them for down, in milliseconds.
pub const STARTUP_CONNECT_MS: u64 = 5_000;

/// How long its readiness waits for checks that find nothing, if it has started with fragments, in milliseconds: thousands of values.
pub const STARTUP_SAMPLE_MS: u64 = 30_000;

/// Lost values that a node remembers although it holds no fragment of them. Each takes the memory of its key.
pub const LOST_KEYS: u64 = 10_000;

/// Values in a page of those that are below full redundancy or lost. Each takes a read from the disk.
pub const AT_RISK_PAGE: usize = 128;

/// How long a node may take to write a piece, or to seal or check a fragment, that is handed over to it, in milliseconds. It may be resting for
/// small requests.
pub const HAND_OVER_MS: u64 = 30_000;

/// How soon fragments that have not followed a change of the layout are looked at again at first, in milliseconds.
pub const AGAIN_MS: u64 = 250;

/// How often a node looks who holds what of an upload in one visit: before its work, for what can be dropped after that, and to see it done.
pub const TEND_LOOKS: u32 = 3;

/// Uploads that a node is told to look after next, and has not begun with. More are left to its rounds.
pub const ORDERED_UPLOADS: usize = 64;

/// Uploads whose fate waits for a node, as far as they are counted for people.
pub const UNDECIDED_UPLOADS: usize = 10_000;

/// How long an upload may be open, in milliseconds: 30 days. Whoever has not gone on with an interrupted one by then has forgotten it.
pub const UPLOAD_AGE_MS: u64 = 30 * ABANDONED_EVERY_MS;

/// Milliseconds between two searches for older ones, each of which looks at all keys: a day.
pub const ABANDONED_EVERY_MS: u64 = 24 * 60 * 60 * 1_000;

/// When a node looks for them first after its start, in milliseconds. Sooner than a day, because some run for hours only.
pub const ABANDONED_FIRST_MS: u64 = 60 * 60 * 1_000;

/// Milliseconds between two times that a peer of another epoch is spoken to about it. An epoch holds whole layouts, and the peer needs a
/// sync of its disk to adopt it.
pub const TELL_EPOCH_MS: u64 = 100;

/// Questions of a later epoch that wait until it is adopted: those of a few milliseconds. Further ones are dropped.
pub const PARKED_FRAMES: usize = 4_096;

/// Answers to proposers that wait for the disk. Each proposer has one question under way, and asks again.
pub const OWED_VOTES: usize = 256;

/// How long a proposer or a survey waits before it asks again, in milliseconds.
pub const ASK_AGAIN_MS: u64 = 300;

/// How long a survey waits for members that are silent, in milliseconds.
pub const SURVEY_MS: u64 = 1_000;

/// How long a node tries to have an epoch chosen that no operator waits for, in milliseconds. A voter leaves a proposer alone for as long.
pub const PROPOSAL_MS: u64 = 2_000;

/// Milliseconds between two surveys of the steward, and those that each voter adds, so that a large cluster costs it no more.
pub const STEWARD_MS: u64 = 200;
/// See [`STEWARD_MS`].
pub const STEWARD_MEMBER_MS: u64 = 2;

/// Milliseconds between two greetings of the steward during a change. They only make up for messages that were lost.
pub const GREET_STEWARD_MS: u64 = 1_000;

/// Milliseconds between two times that a node keeps how far it has copied. A crash costs the work of as long.
pub const BOOKMARK_MS: u64 = 2_000;

/// Records that a node hands over or removes at a time: enough for the disk to sync many at once.
pub const HANDED_RECORDS: usize = 256;

/// Milliseconds until a node looks again whether the machines of an earlier epoch have ended, and at hints for an owner that is gone.
pub const STRAYS_SOON_MS: u64 = 50;

/// Milliseconds until a node tries again to hand over what it could not.
pub const STRAYS_REST_MS: u64 = 1_000;
