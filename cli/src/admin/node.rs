//! `kv node`: runs a node from its directory. [`join`] creates the directory of an invited node.

mod join;
mod supervisor;
pub(crate) mod temporary;

use std::future::Future;
use std::io::{self, BufRead};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use kvorum_node::config::{self, Config, LogConfig};
use kvorum_node::engine::planted::Planted;
use kvorum_node::runtime::handicap::{Handicap, plant};
use kvorum_node::runtime::{JoinError, RunError, run, run_until, told_to_stop};
use tokio::sync::oneshot;

use crate::admin::logging;
use crate::admin::node::join::{JoinArguments, RequestArguments};
use crate::admin::node::temporary::Occupant;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome, without_context_keys};
use crate::terminal::output::Output;

/// The subcommands of `kv node`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum NodeVerb {
    /// Run a node from its directory until SIGTERM or Ctrl-C
    #[command(after_help = START_EXAMPLES)]
    Start(StartArguments),
    /// Create a node's directory from an invitation, and run the node as a new member
    #[command(after_help = join::JOIN_EXAMPLES)]
    Join(JoinArguments),
    /// Generate the key of a node before it is invited, and print the public key
    #[command(after_help = join::REQUEST_EXAMPLES)]
    Request(RequestArguments),
}

pub(crate) fn run_verb(verb: &NodeVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        NodeVerb::Start(options) => run_node(options, output),
        NodeVerb::Join(options) => join::join(options, output),
        NodeVerb::Request(options) => join::request(options, output),
    }
}

const START_EXAMPLES: &str = "\
Examples:
  kv node start /var/lib/kvorum
  kv node start ./n1 --log-level kvorum_node=debug --log-format json
";

/// Arguments of `kv node start`.
#[derive(Debug, Clone, Args)]
pub(crate) struct StartArguments {
    /// The node's directory, created by kv cluster init or kv node join; or a machine's directory, to run all its nodes
    pub(crate) dir: PathBuf,
    /// Listen on this port and the next two, instead of the ports in kvorum.toml
    ///
    /// Use this behind port forwarding. Other nodes and clients still connect to the addresses in the member list.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=65533))]
    pub(crate) port_base: Option<u16>,
    /// What to log: error, warn, info, debug, trace, or a filter [default: from kvorum.toml]
    #[arg(long, value_name = "LEVEL", value_parser = LogConfig::parse_level)]
    pub(crate) log_level: Option<String>,
    /// The log format [default: from kvorum.toml]
    #[arg(long, value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormat>,
    /// Stop when standard input closes, so that a child of kv dev exits with its parent
    #[arg(long, hide = true)]
    pub(crate) until_stdin_closes: bool,
    /// A temporary directory to remove after its last user exits; only for children of kv dev and kv demo
    #[arg(long, value_name = "DIR", hide = true, requires = "until_stdin_closes")]
    pub(crate) occupies: Option<PathBuf>,
    /// Accept unauthenticated plaintext from clients on 127.0.0.1; only for children of kv dev and kv demo
    #[arg(long, hide = true, requires = "until_stdin_closes")]
    pub(crate) plaintext_loopback: bool,
    #[command(flatten)]
    pub(crate) bug: BugArguments,
}

/// Which planted bug to switch on. Only a build with the feature `planted` has any.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct BugArguments {
    /// Enable a planted bug: a deliberate defect that the checks should detect
    #[cfg(feature = "planted")]
    #[arg(long, value_name = "NAME")]
    planted: Option<String>,
}

impl BugArguments {
    pub(crate) fn name(&self) -> Option<String> {
        #[cfg(feature = "planted")]
        return self.planted.clone();
        #[cfg(not(feature = "planted"))]
        None
    }

    /// Looks up the requested bug among those that a real node, as opposed to the simulator, can enable.
    pub(crate) fn in_engine(&self) -> Outcome<Option<Planted>> {
        let named = |name: String| {
            Planted::named(&name).ok_or_else(|| {
                let known = Planted::ALL.map(Planted::name).join(", ");
                Failure::usage(format!(
                    "real nodes have no planted bug {name:?}; they have: {known}"
                ))
            })
        };
        self.name().map(named).transpose()
    }
}

/// How a node writes its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object on each line.
    Json,
}

/// How long a node may take to stop after its parent has ended. All acknowledged writes are on disk already.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs the node until it is told to stop.
pub(crate) fn run_node(options: &StartArguments, output: Output) -> Outcome<ExitCode> {
    if let Some(nodes) = supervisor::nodes_in(&options.dir)? {
        return supervisor::run(options, nodes, output);
    }
    let config = settings(options, output)?;
    let _log = logging::begin(&config.log)?;
    options.bug.in_engine()?.into_iter().for_each(plant);
    let ended = if options.until_stdin_closes {
        let home = Home::of(options.occupies.as_deref());
        let parent = parent_gone(home.clone())?;
        let ended = run_until(&options.dir, config, async move {
            tokio::select! {
                () = parent => {}
                () = told_to_stop() => {}
            }
        });
        home.leave_if_orphaned();
        ended
    } else {
        run(&options.dir, config)
    };
    match ended {
        Ok(()) => {}
        Err(left @ RunError::Left { .. }) => output.remark(&left.to_string()),
        Err(error) => return Err(explain(&error)),
    }
    Ok(ExitCode::Success)
}

/// Loads the directory's settings and applies the command-line overrides.
fn settings(options: &StartArguments, output: Output) -> Outcome<Config> {
    let config = Config::load(&options.dir);
    let mut config = config.map_err(|error| {
        Failure::usage(without_context_keys(&error.to_string()))
            .advise("kv cluster init creates the directories of a cluster.")
    })?;
    if let Some(level) = &options.log_level {
        config.log.level.clone_from(level);
    }
    if let Some(base) = options.port_base {
        config.listen.peers.set_port(base);
        config.listen.clients.set_port(base + 1);
        config.listen.admin.set_port(base + 2);
    }
    match options.log_format {
        None => {}
        Some(LogFormat::Text) => config.log.format = config::LogFormat::Text,
        Some(LogFormat::Json) => config.log.format = config::LogFormat::Json,
    }
    if config.listen.dev_plaintext && !options.plaintext_loopback {
        config.listen.dev_plaintext = false;
        output.remark("kv: plaintext is only for nodes started by kv dev and kv demo; clients need their certificate here");
    }
    Ok(config)
}

/// The temporary directory of a node started by `kv dev`, if it has one.
#[derive(Clone)]
struct Home(Arc<Mutex<HomeState>>);

struct HomeState {
    occupant: Option<Occupant>,
    is_orphaned: bool,
}

impl Home {
    fn of(directory: Option<&Path>) -> Home {
        let occupant = directory.and_then(Occupant::enter);
        Home(Arc::new(Mutex::new(HomeState { occupant, is_orphaned: false })))
    }

    /// Records that the parent process has exited, so the nodes must remove the directory themselves.
    fn orphan(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_orphaned = true;
    }

    fn leave_if_orphaned(&self) {
        let mut lodging = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if lodging.is_orphaned
            && let Some(occupant) = lodging.occupant.take()
        {
            occupant.leave();
        }
    }
}

/// Completes when standard input ends. A separate thread does the blocking read, and exits the process if the node stops too slowly.
///
/// While standard input is open, `kv chaos` may write faults to it, one per line, which the node injects.
fn parent_gone(home: Home) -> Outcome<impl Future<Output = ()>> {
    let (gone, wait) = oneshot::channel::<()>();
    let watch = move || {
        let lines = io::stdin().lock().split(b'\n').map_while(Result::ok);
        lines.filter_map(|line| serde_json::from_slice(&line).ok()).for_each(Handicap::impose);
        home.orphan();
        // The node may have ended already.
        let _ = gone.send(());
        thread::sleep(STOP_TIMEOUT);
        home.leave_if_orphaned();
        std::process::exit(i32::from(ExitCode::Unavailable.number()));
    };
    let started = thread::Builder::new().name("parent".to_owned()).spawn(watch);
    started
        .map_err(|error| Failure::unavailable(format!("cannot watch standard input: {error}")))?;
    Ok(async {
        // If the thread dies, nothing watches the parent any more, so the node stops in that case too.
        let _ = wait.await;
    })
}

/// Converts a node's startup error or fatal error into an exit code, a message and advice.
fn explain(error: &RunError) -> Failure {
    let code = match error {
        RunError::Config(_)
        | RunError::Credentials(_)
        | RunError::Tls(_)
        | RunError::Certificate(_) => ExitCode::Usage,
        RunError::OtherNode { .. } | RunError::ContextKeys { .. } | RunError::Layout(_) => {
            ExitCode::Usage
        }
        RunError::Locked { .. } | RunError::DuplicateNode(_) => ExitCode::Refused,
        RunError::OtherOwner { .. } | RunError::OtherFragments { .. } | RunError::Gone { .. } => {
            ExitCode::Refused
        }
        // A restart helps with the fragments only if a disk has yet to be mounted.
        RunError::FragmentsLeft { .. }
        | RunError::FragmentsMisplaced { .. }
        | RunError::FragmentsNested { .. }
        | RunError::FragmentsNotMovedBack { .. } => ExitCode::Usage,
        RunError::Join(
            JoinError::NameTaken { .. } | JoinError::OldMember { .. } | JoinError::Revoked { .. },
        ) => ExitCode::Refused,
        RunError::OtherFounders => ExitCode::Usage,
        RunError::NotEncrypted => ExitCode::Refused,
        RunError::Poisoned(_) | RunError::TooManySetAside { .. } => ExitCode::Damaged,
        _ => ExitCode::Unavailable,
    };
    let failure = Failure::new(code, without_context_keys(&error.to_string()));
    match error {
        RunError::PortTaken { address, .. } => failure.detail("port", address.port()),
        RunError::DuplicateNode(_) => {
            failure.advise("Never start a copy of a node's directory. Invite a new node instead.")
        }
        RunError::Gone { .. } => failure.advise(
            "Its data is out of date and is no longer served. To use this machine again, empty the directory and invite a new node: kv cluster invite.",
        ),
        _ => failure,
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use kvorum_node::config::{self, StoreConfig};
    use kvorum_node::runtime::{Listener, RunError};

    use super::{LogFormat, StartArguments, explain, settings};
    use crate::admin::create::{Creation, create};
    use crate::terminal::exit_code::ExitCode;
    use crate::terminal::output::{ColorChoice, Format, Output};

    fn options(dir: PathBuf) -> StartArguments {
        let (log_level, log_format) = (Some("debug".to_owned()), Some(LogFormat::Json));
        StartArguments {
            dir,
            port_base: Some(9_400),
            log_level,
            log_format,
            until_stdin_closes: false,
            occupies: None,
            plaintext_loopback: false,
            bug: Default::default(),
        }
    }

    #[test]
    fn plaintext_is_only_for_children_and_options_win_over_the_file() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let nodes = vec!["n1=127.0.0.1:7400".parse().expect("a node")];
        let creation = Creation {
            name: "dev".to_owned(),
            partitions: 16,
            nodes,
            is_local: true,
            store: StoreConfig::default(),
        };
        create(&creation, directory.path()).expect("made");
        let output = Output::new(Format::Text, ColorChoice::Never, false);
        let mut options = options(directory.path().join("n1"));
        let alone = settings(&options, output).expect("loads");
        assert_eq!((alone.listen.dev_plaintext, alone.log.level.as_str()), (false, "debug"));
        assert_eq!(alone.log.format, config::LogFormat::Json);
        assert_eq!((alone.listen.peers.port(), alone.listen.admin.port()), (9_400, 9_402));
        options.plaintext_loopback = true;
        assert!(settings(&options, output).expect("loads").listen.dev_plaintext);
    }

    #[test]
    fn a_taken_port_is_named() {
        let address = "127.0.0.1:7401".parse().expect("an address");
        let failure = explain(&RunError::PortTaken { listener: Listener::ClientsTcp, address });
        assert_eq!(failure.code(), ExitCode::Unavailable);
        assert!(failure.message().contains("7401"), "{failure}");
    }
}
