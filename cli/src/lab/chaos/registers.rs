//! The histories of a `consensus` workload, for the simulator's linearizability checker and for `--history`.

use std::collections::BTreeMap;
use std::path::Path;

use kvorum_client::OperationError;
use kvorum_client::bucket::Reply;
use kvorum_protocol::message::{GetDone, PutDone};
use kvorum_simulations::checkers::p13_integrity;
use kvorum_simulations::checkers::p26_linearizability::{self, Answer, Call, Write};
use kvorum_simulations::scenario::Request;
use kvorum_simulations::violation::Violation;

use crate::terminal::failure::{Failure, Outcome};

#[derive(Debug, Default)]
pub(super) struct Registers {
    calls: BTreeMap<u16, Vec<Call>>,
    /// The revision in each key's last reply.
    revisions: BTreeMap<u16, u64>,
    /// Counts the starts and ends of operations. They share one thread, so this orders them exactly.
    clock: i64,
}

impl Registers {
    pub(super) fn tick(&mut self) -> i64 {
        self.clock += 1;
        self.clock
    }

    /// The revision that a put expects, if it is conditional.
    pub(super) fn condition(&self, request: Request) -> Option<u64> {
        request.has_context.then(|| self.revisions.get(&request.key).copied().unwrap_or(0))
    }

    pub(super) fn end_put(
        &mut self,
        request: Request,
        (began, condition): (i64, Option<u64>),
        result: &Result<Reply<PutDone>, OperationError>,
    ) {
        let answer =
            match result.as_ref().map_err(|it| (it.failed_at_revision(), it.is_not_applied())) {
                Ok(done) => Answer::Applied(done.revision()),
                Err((Some(revision), _)) => Answer::Saw(revision),
                Err((None, false)) => Answer::Unknown,
                Err((None, true)) => return,
            };
        let (ended, write) = (self.tick(), Some(Write { condition, ..Write::default() }));
        self.add(request.key, Call { id: request.id, began, ended, write, answer });
    }

    pub(super) fn end_get(&mut self, key: u16, began: i64, done: &GetDone) {
        let put = done.values.first().map(|it| p13_integrity::check(&it.value).unwrap_or(0));
        let (ended, answer) =
            (self.tick(), put.map_or(Answer::Saw(0), |put| Answer::Read(done.revision(), put)));
        self.add(key, Call { id: 0, began, ended, write: None, answer });
    }

    fn add(&mut self, key: u16, call: Call) {
        if let Answer::Applied(it) | Answer::Saw(it) | Answer::Read(it, _) = call.answer {
            self.revisions.insert(key, it);
        }
        self.calls.entry(key).or_default().push(call);
    }

    pub(super) fn check(&self) -> Result<(), Violation> {
        self.calls.iter().try_for_each(|(key, calls)| {
            p26_linearizability::check(calls).map_err(|it| it.on_key(*key))
        })
    }

    pub(super) fn save(&self, path: &Path) -> Outcome<()> {
        let json = serde_json::to_vec(&self.calls).expect("calls are plain data");
        std::fs::write(path, json).map_err(|error| Failure::file("write", path, &error))
    }
}
