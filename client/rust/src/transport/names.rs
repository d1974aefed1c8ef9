//! Resolves host names outside the async runtime.
//!
//! The system's resolver blocks, for half a minute when no server answers, and cannot be cancelled. On a thread of the runtime it would
//! delay the end of the program. So each lookup has its own thread. Concurrent lookups of one name share it. Results are not cached: the
//! address of a name may change.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use tokio::sync::watch;

use crate::error::ConnectError;

/// Returns the addresses of a host. It may block.
pub(crate) type Lookup = Arc<dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync>;

/// The result of a lookup; `None` until it ends.
type Answer = Option<Result<Vec<IpAddr>, io::ErrorKind>>;

/// Resolves names. Clones share their lookups.
#[derive(Clone)]
pub(crate) struct Names {
    lookup: Lookup,
    lookups: Arc<Mutex<BTreeMap<String, watch::Receiver<Answer>>>>,
}

impl Names {
    pub(crate) fn new(lookup: Lookup) -> Names {
        Names { lookup, lookups: Arc::default() }
    }

    /// All addresses of a host, in the order in which they should be tried.
    pub(crate) async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, ConnectError> {
        if let Ok(address) = host.parse() {
            return Ok(vec![address]);
        }
        let mut answer = self.ask(host).map_err(|error| ConnectError::Resolve(error.kind()))?;
        let answer = answer.wait_for(Option::is_some).await;
        let found = answer.ok().and_then(|found| found.clone());
        found.unwrap_or(Err(io::ErrorKind::Other)).map_err(ConnectError::Resolve)
    }

    fn ask(&self, host: &str) -> io::Result<watch::Receiver<Answer>> {
        let mut lookups = self.lookups();
        if let Some(answer) = lookups.get(host) {
            return Ok(answer.clone());
        }
        let (sender, answer) = watch::channel(None);
        let (names, asked) = (self.clone(), host.to_owned());
        let look_up = move || {
            let found = (names.lookup)(&asked).map_err(|error| error.kind());
            names.lookups().remove(&asked);
            // The requests may have timed out.
            let _ = sender.send(Some(found));
        };
        thread::Builder::new().name("lookup".to_owned()).spawn(look_up)?;
        lookups.insert(host.to_owned(), answer.clone());
        Ok(answer)
    }

    fn lookups(&self) -> MutexGuard<'_, BTreeMap<String, watch::Receiver<Answer>>> {
        self.lookups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for Names {
    fn default() -> Names {
        Names::new(Arc::new(|host| {
            let found = (host, 0).to_socket_addrs()?.map(|address| address.ip());
            Ok(found.collect())
        }))
    }
}

impl fmt::Debug for Names {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Names").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::net::IpAddr;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::{Arc, Mutex, mpsc};
    use std::thread;
    use std::time::Duration;

    use tokio::runtime::Builder;
    use tokio::time::timeout;

    use super::Names;
    use crate::error::ConnectError;

    /// Far longer than any step takes on a busy machine.
    const PATIENCE: Duration = Duration::from_secs(60);

    #[test]
    fn a_hanging_lookup_blocks_neither_the_caller_nor_runtime_shutdown() {
        let (answer, hanging) = mpsc::sync_channel::<()>(1);
        let hanging = Mutex::new(hanging);
        let names = Names::new(Arc::new(move |_| {
            let _ = hanging.lock().expect("one lookup").recv();
            Err(io::ErrorKind::TimedOut.into())
        }));
        let (ended, has_ended) = mpsc::sync_channel(1);
        thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
            let asking = async { timeout(Duration::from_millis(1), names.addresses("h")).await };
            let gave_up = runtime.block_on(asking).is_err();
            drop(runtime);
            ended.send(gave_up).expect("it is waited for");
        });
        assert!(has_ended.recv_timeout(PATIENCE).expect("the runtime ends"));
        drop(answer);
    }

    #[tokio::test]
    async fn concurrent_lookups_are_shared_and_results_are_not_cached() {
        let (asked, address) = (Arc::new(AtomicU32::new(0)), IpAddr::from([127, 0, 0, 1]));
        let (counted, (resume, waiting)) = (asked.clone(), mpsc::sync_channel::<()>(1));
        let waiting = Mutex::new(waiting);
        let names = Names::new(Arc::new(move |host| {
            assert_eq!(host, "h");
            waiting.lock().expect("one lookup").recv().expect("told to go on");
            match counted.fetch_add(1, Ordering::Relaxed) {
                0 => Ok(vec![address]),
                _ => Err(io::ErrorKind::NotFound.into()),
            }
        }));
        let (first, second, ()) = tokio::join!(names.addresses("h"), names.addresses("h"), async {
            resume.send(()).expect("the lookup waits");
        });
        for found in [first, second] {
            assert_eq!(found.expect("found"), [address]);
        }
        resume.send(()).expect("the lookup waits");
        let gone = names.addresses("h").await;
        assert!(matches!(gone, Err(ConnectError::Resolve(io::ErrorKind::NotFound))), "{gone:?}");
        assert_eq!(asked.load(Ordering::Relaxed), 2);
        assert_eq!(
            names.addresses("::1").await.expect("no name"),
            [IpAddr::from([0u16, 0, 0, 0, 0, 0, 0, 1])]
        );
    }
}
