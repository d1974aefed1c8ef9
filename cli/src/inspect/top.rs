//! `kv top`: the cluster at a glance, redrawn in place.
//!
//! Samples of the nodes' metrics go into a [`view`], which [`frame`] draws as lines; both are pure. This file has the rest: the terminal, a
//! task that samples the metrics, and the loop. Without a terminal one plain frame is printed.

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use clap::{Args, ValueEnum};
use kvorum_client::Client;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::connect::connect;
use crate::inspect::stats::{self, Stats, interval};
use crate::inspect::top::frame::{Size, frame};
use crate::inspect::top::view::{Key, View};
use crate::state::metrics::Moment;
use crate::state::survey::follow_members;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;
use crate::terminal::signals::Signals;

pub(crate) const TOP_EXAMPLES: &str = "\
Examples:
  kv top                               the cluster at a glance, redrawn every second
  kv top --interval 5s --sort cpu
  kv top --once                        one frame as plain text; also when standard output is not a terminal

Keys: q quits, p pauses, s sorts by the next column, r reverses the order.
";

/// Arguments of `kv top`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TopArguments {
    /// The refresh interval, at least 200ms
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = interval)]
    pub(crate) interval: Duration,
    /// The column to sort by; numbers sort from highest to lowest
    #[arg(long, value_enum, default_value_t, value_name = "COLUMN")]
    pub(crate) sort: Sort,
    /// Print one frame and exit
    #[arg(long)]
    pub(crate) once: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// What `kv top` sorts nodes by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum Sort {
    /// The name, from a to z.
    #[default]
    Name,
    /// Requests per second.
    Rate,
    /// The 99th percentile of request latency.
    Latency,
    /// Processor time.
    Cpu,
    /// Memory.
    Memory,
    /// Records that are not indexed yet.
    Backlog,
}

mod frame;
mod view;

/// The pause between the first two samples. It is short, because rates need both.
const FIRST: Duration = Duration::from_millis(300);

/// How long a node may take to answer. After that its row says so.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The frame size for `--once`, and for output that is not a terminal.
const PLAIN: Size = Size { columns: 160, rows: usize::MAX };

/// Shows the cluster until the user ends it.
pub(crate) async fn run(options: &TopArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let patience = TIMEOUT.min(options.connection.timeout);
    if options.once || output.is_json() || !io::stdout().is_terminal() {
        return once(&client, options, patience, output).await;
    }
    let mut view = View::new(&client.topology().cluster, options.interval, options.sort);
    let mut signals = Signals::watch()?;
    let (sender, mut moments) = mpsc::channel(1);
    let mut looking = JoinSet::new();
    looking.spawn(look(client, options.interval, patience, sender));
    let mut screen = Screen::enter(output)?;
    loop {
        screen.draw(&frame(&view, screen.size(), true, output.style()))?;
        tokio::select! {
            () = signals.first() => return Ok(ExitCode::Success),
            Some(moment) = moments.recv() => view.take(moment),
            typed = screen.changed() => {
                for key in Key::typed(&typed) {
                    if key == Key::Quit {
                        return Ok(ExitCode::Success);
                    }
                    view.press(key);
                }
            }
        }
    }
}

/// Samples the metrics until the receiver is dropped.
async fn look(
    client: Client,
    interval: Duration,
    patience: Duration,
    moments: mpsc::Sender<Moment>,
) {
    follow_members(&client);
    let mut pause = interval.min(FIRST);
    while moments.send(Moment::ask_present(&client, None, patience).await).await.is_ok() {
        sleep(pause).await;
        pause = interval;
    }
}

/// One frame, or with `--json` the document of `kv stats`.
async fn once(
    client: &Client,
    options: &TopArguments,
    patience: Duration,
    output: Output,
) -> Outcome<ExitCode> {
    let cluster = client.topology().cluster.clone();
    let earlier = Moment::ask_present(client, None, patience).await;
    sleep(options.interval).await;
    let later = Moment::ask_present(client, None, patience).await;
    let stats = Stats::between(&earlier, &later);
    let code = stats.code();
    if output.is_json() {
        output.json(&stats::document(&cluster, &stats))?;
        return Ok(code);
    }
    let mut view = View::new(&cluster, options.interval, options.sort);
    view.take(earlier);
    view.take(later);
    output.line(&frame(&view, PLAIN, false, output.style()).join("\n"))?;
    Ok(code)
}

/// Switches to the alternate screen and hides the cursor.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
/// Restores the screen and the cursor.
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";

/// The size of the keyboard read buffer, which exceeds what a user types between two frames.
const TYPED_BYTES: usize = 64;

/// The capacity of the keyboard queue, in reads. Further input stays in the terminal's buffer.
const WAITING_READS: usize = 4;

/// The size assumed for a terminal that reports none.
const USUAL: Size = Size { columns: 80, rows: 24 };

/// The terminal in full-screen mode. Dropping it restores the terminal.
struct Screen {
    output: Output,
    keys: Option<mpsc::Receiver<Vec<u8>>>,
    resizes: Signal,
    restore: Arc<Restore>,
}

/// Restores the terminal's original modes exactly once, on exit or on a panic.
struct Restore {
    modes: Option<Termios>,
    done: AtomicBool,
}

impl Restore {
    /// Ignores errors: the terminal may have been closed.
    fn now(&self) {
        if self.done.swap(true, Ordering::SeqCst) {
            return;
        }
        let mut stdout = io::stdout().lock();
        let _ = stdout.write_all(LEAVE.as_bytes());
        let _ = stdout.flush();
        if let Some(modes) = &self.modes {
            let _ = tcsetattr(io::stdin(), OptionalActions::Flush, modes);
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.restore.now();
    }
}

impl Screen {
    /// Switches the terminal to the alternate screen and to unbuffered input.
    ///
    /// # Errors
    /// The terminal cannot be written to, or its size cannot be watched.
    pub(super) fn enter(output: Output) -> Outcome<Screen> {
        let resizes = signal(SignalKind::window_change()).map_err(|error| {
            Failure::unavailable(format!("cannot watch the terminal's size: {error}"))
        })?;
        let modes = if io::stdin().is_terminal() { tcgetattr(io::stdin()).ok() } else { None };
        let restore = Arc::new(Restore { modes, done: AtomicBool::new(false) });
        let last = Arc::clone(&restore);
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            last.now();
            usual(panic);
        }));
        let mut screen = Screen { output, keys: None, resizes, restore };
        if let Some(modes) = &screen.restore.modes {
            let mut own = modes.clone();
            own.local_modes -= LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG;
            own.special_codes[SpecialCodeIndex::VMIN] = 1;
            own.special_codes[SpecialCodeIndex::VTIME] = 0;
            if tcsetattr(io::stdin(), OptionalActions::Now, &own).is_ok() {
                screen.keys = Some(read_keys());
            }
        }
        screen.output.raw(ENTER.as_bytes())?;
        Ok(screen)
    }

    pub(super) fn size(&self) -> Size {
        match tcgetwinsize(io::stdout()) {
            Ok(size) if size.ws_col > 0 && size.ws_row > 0 => {
                Size { columns: size.ws_col.into(), rows: size.ws_row.into() }
            }
            _ => USUAL,
        }
    }

    /// Redraws the screen in place, in one write.
    ///
    /// # Errors
    /// The terminal was closed.
    pub(super) fn draw(&self, lines: &[String]) -> Outcome<()> {
        let mut text = String::from("\x1b[?2026h\x1b[H");
        for (position, line) in lines.iter().enumerate() {
            // Erase first: after a full-width line the cursor is on the last character, which a later erase would remove.
            text.push_str(if position == 0 { "\x1b[K" } else { "\r\n\x1b[K" });
            text.push_str(line);
        }
        if lines.len() < self.size().rows {
            text.push_str("\r\n\x1b[J");
        }
        text.push_str("\x1b[?2026l");
        self.output.raw(text.as_bytes())
    }

    /// Waits for a resize or for key presses, and returns the typed bytes.
    pub(super) async fn changed(&mut self) -> Vec<u8> {
        tokio::select! {
            _ = self.resizes.recv() => Vec::new(),
            typed = typed(self.keys.as_mut()) => typed,
        }
    }
}

/// Reads key presses in a separate thread, because a blocking read is the only portable way to wait for a terminal. The thread runs until
/// the process exits or the terminal closes.
fn read_keys() -> mpsc::Receiver<Vec<u8>> {
    let (sender, keys) = mpsc::channel(WAITING_READS);
    let read = move || {
        let mut bytes = [0; TYPED_BYTES];
        while let Ok(count @ 1..) =
            rustix::io::retry_on_intr(|| rustix::io::read(io::stdin(), &mut bytes))
        {
            if sender.blocking_send(bytes[..count].to_vec()).is_err() {
                return;
            }
        }
    };
    // If the thread cannot start, `kv top` runs without keyboard input until a signal ends it.
    let _ = thread::Builder::new().name("keys".to_owned()).spawn(read);
    keys
}

/// Waits for key presses. Never completes if there is no keyboard input.
async fn typed(keys: Option<&mut mpsc::Receiver<Vec<u8>>>) -> Vec<u8> {
    if let Some(keys) = keys
        && let Some(typed) = keys.recv().await
    {
        return typed;
    }
    std::future::pending().await
}
