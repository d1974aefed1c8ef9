//! Parses the action of a step: `kill n3`, `cut n1 to n2`, `replace n3 n6`.
//!
//! The selectors `any` and `each` can mean a different node at each repetition. The script resolves them.

use kvorum_ring::{Weight, Zone};

use super::Node;
use super::file::parse_time;
use crate::limits;

/// The syntax of each action.
const FORMS: [(&str, &str); 18] = [
    ("kill", "kill NODES"),
    ("restart", "restart NODES"),
    ("upgrade", "upgrade NODES"),
    ("pause", "pause NODES"),
    ("wipe", "wipe NODES"),
    ("replace-disks", "replace-disks NODES"),
    ("cut", "cut NODES, cut NODES from NODES, or cut NODES to NODES"),
    ("drop", "drop NODES 5%"),
    ("delay", "delay NODES 50ms"),
    ("slow-disk", "slow-disk NODES 200ms"),
    ("fill-disk", "fill-disk NODES"),
    ("clock", "clock NODES +1h"),
    ("load", "load 20000"),
    ("join", "join NEW"),
    ("leave", "leave NODE"),
    ("replace", "replace OLD NEW, or replace OLD NEW --lost"),
    ("weight", "weight NODE 300"),
    ("zone", "zone NODE ZONE"),
];

/// Selectors, which cannot be node or zone names.
pub(super) const RESERVED: [&str; 4] = ["any", "each", "all", "others"];

/// The action that a step applies to its nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepAction {
    /// They crash and restart.
    Kill,
    /// They stop gracefully and restart.
    Restart,
    /// They restart gracefully into a release that rebuilds their indexes.
    Upgrade,
    /// They pause and resume.
    Pause,
    /// They die, and start again with empty disks.
    Wipe,
    /// They are wiped one after the other, each as soon as the status says "healthy".
    ReplaceDisks,
    /// Nothing that they send reaches the incident's other nodes.
    Cut {
        /// Whether the reverse direction is cut too.
        both: bool,
    },
    /// Packets to them and from them are lost.
    Drop {
        /// Lost packets per million.
        ppm: u32,
    },
    /// Packets to them and from them take longer.
    Delay {
        /// The added delay.
        us: u64,
    },
    /// Their syncs take longer.
    SlowDisk {
        /// The added delay.
        us: u64,
    },
    /// None of their files can grow.
    FillDisk,
    /// Their wall clocks are wrong.
    Clock {
        /// The offset: ahead if positive, behind if negative.
        ms: i64,
    },
    /// The request rate changes.
    Load {
        /// Requests a second.
        rate: u32,
    },
    /// An operator changes the cluster.
    Change(Change),
}

/// A layout change, as made by `kv cluster`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// Gateway nodes that get partitions.
    pub join: Vec<u16>,
    /// Nodes that leave.
    pub leave: Vec<u16>,
    /// Whether the leaving nodes have failed permanently.
    pub lost: bool,
    /// A node with its new weight.
    pub weight: Option<(u16, u16)>,
    /// A node with its new zone.
    pub zone: Option<(u16, String)>,
}

impl StepAction {
    /// Whether the process is stopped during the action.
    pub const fn ends_process(&self) -> bool {
        matches!(self, Self::Kill | Self::Restart | Self::Upgrade | Self::Wipe)
    }

    /// Whether the process is stopped or paused during the action.
    pub const fn halts(&self) -> bool {
        self.ends_process() || matches!(self, Self::Pause)
    }
}

/// A node selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Selector {
    Those(Vec<u16>),
    /// A random node, chosen by the seed.
    Any,
    /// The next node at each repetition.
    Each,
    /// All nodes except those on the other side of the cut.
    Others,
}

/// An action with its nodes and times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) words: String,
    pub(super) step_action: StepAction,
    pub(super) who: Selector,
    /// The other end of a cut.
    pub(super) whom: Selector,
    /// The start time of each repetition.
    pub(super) at_us: Vec<u64>,
    pub(super) for_us: Option<u64>,
}

/// Tracks membership while the steps are parsed in time order.
pub(super) struct Roster {
    pub(super) nodes: Vec<Node>,
    /// The nodes that own partitions after the changes so far.
    members: Vec<u16>,
    gone: Vec<u16>,
    n: u8,
}

impl Roster {
    pub(super) fn new(nodes: Vec<Node>, n: u8) -> Self {
        let members = (0..).zip(&nodes).filter(|(_, node)| !node.door).map(|(number, _)| number);
        Self { members: members.collect(), nodes, gone: Vec::new(), n }
    }

    /// Parses a step's action. The caller fills in the times.
    pub(super) fn read(&mut self, text: &str) -> Result<Step, String> {
        let text = text.split(',').map(str::trim).collect::<Vec<_>>().join(",");
        let words: Vec<&str> = text.split_whitespace().collect();
        let nobody = || Selector::Those(Vec::new());
        let (step_action, who, whom) = match words[..] {
            ["cut", nodes] => (StepAction::Cut { both: true }, self.who(nodes)?, Selector::Others),
            ["cut", nodes, way @ ("from" | "to"), others] => {
                (StepAction::Cut { both: way == "from" }, self.who(nodes)?, self.who(others)?)
            }
            ["load", rate] => (StepAction::Load { rate: parse_rate(rate)? }, nobody(), nobody()),
            ["join" | "leave" | "replace" | "weight" | "zone", ..] => {
                (StepAction::Change(self.change(&words)?), nobody(), nobody())
            }
            [verb, nodes, ref amount @ ..] => (fault(verb, amount)?, self.who(nodes)?, nobody()),
            _ => return Err(form(words.first().unwrap_or(&""))),
        };
        let is_named = |who: &Selector| !matches!(who, Selector::Others) && *who != nobody();
        if matches!(who, Selector::Others) && !is_named(&whom) {
            return Err("`others` is only valid in a cut, such as: cut others to n1".to_owned());
        }
        if who == whom && matches!(&who, Selector::Those(nodes) if nodes.len() == 1) {
            return Err("a node cannot be cut from itself".to_owned());
        }
        if matches!(whom, Selector::Any | Selector::Each) && !matches!(who, Selector::Others) {
            return Err("put `any` or `each` first in a cut, or pair it with `others`".to_owned());
        }
        Ok(Step { words: words.join(" "), step_action, who, whom, at_us: Vec::new(), for_us: None })
    }

    fn who(&self, word: &str) -> Result<Selector, String> {
        Ok(match word {
            "any" => Selector::Any,
            "each" => Selector::Each,
            "others" => Selector::Others,
            "all" => Selector::Those((0..).take(self.nodes.len()).collect()),
            names => {
                let mut nodes = Vec::new();
                for name in names.split(',') {
                    let is_meant = |node: &Node| {
                        node.name == name
                            || node.zone_name() == Some(name)
                            || node.machine().as_deref() == Some(name)
                    };
                    let meant = (0..).zip(&self.nodes).filter(|(_, node)| is_meant(node));
                    let meant: Vec<u16> = meant.map(|(number, _)| number).collect();
                    if meant.is_empty() {
                        return Err(self.unknown(name));
                    }
                    nodes.extend(meant);
                }
                nodes.sort_unstable();
                nodes.dedup();
                Selector::Those(nodes)
            }
        })
    }

    fn unknown(&self, name: &str) -> String {
        let mut known: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        known.extend(zones(&self.nodes));
        format!("no node or zone is called `{name}`; there are {}", known.join(", "))
    }

    fn change(&mut self, words: &[&str]) -> Result<Change, String> {
        let mut change = Change::default();
        match *words {
            ["join", new] => change.join = vec![self.comes(new, None)?],
            ["leave", old] => change.leave = vec![self.goes(old)?],
            ["replace", old, new] | ["replace", old, new, "--lost"] => {
                let old = self.goes(old)?;
                (change.join, change.leave) = (vec![self.comes(new, Some(old))?], vec![old]);
                change.lost = words.len() == 4;
                if change.lost && self.members.len() < 3 {
                    return Err(
                        "--lost needs at least three nodes: a majority must remain".to_owned()
                    );
                }
            }
            ["weight", node, weight] => {
                let weight = weight.parse().ok().and_then(|weight| Weight::new(weight).ok());
                let weight = weight.ok_or("a weight is a number from 1 to 1000")?;
                change.weight = Some((self.member(node)?, weight.get()));
            }
            ["zone", node, zone] => {
                check_name(zone)?;
                change.zone = Some((self.member(node)?, zone.to_owned()));
            }
            _ => return Err(form(words[0])),
        }
        if self.members.len() < usize::from(self.n) {
            return Err(format!("fewer nodes would be left than n = {}", self.n));
        }
        Ok(change)
    }

    fn position(&self, name: &str) -> Option<u16> {
        self.nodes.iter().position(|node| node.name == name).map(|position| position as u16)
    }

    fn member(&self, name: &str) -> Result<u16, String> {
        let node = self.position(name).ok_or_else(|| match RESERVED.contains(&name) {
            true => format!("a layout change needs a node name, not `{name}`"),
            false => self.unknown(name),
        })?;
        let is_member = self.members.contains(&node);
        is_member.then_some(node).ok_or_else(|| format!("{name} holds no partitions at that time"))
    }

    fn goes(&mut self, name: &str) -> Result<u16, String> {
        let node = self.member(name)?;
        self.members.retain(|member| *member != node);
        self.gone.push(node);
        Ok(node)
    }

    /// Adds a member; an unknown name creates a gateway node first. A replacement defaults to the old node's zone and weight. Any other new
    /// node goes into the smallest zone.
    fn comes(&mut self, name: &str, old: Option<u16>) -> Result<u16, String> {
        let node = self.position(name).unwrap_or(self.nodes.len() as u16);
        if self.members.contains(&node) || self.gone.contains(&node) {
            return Err(format!("{name} is or was a member: a new node needs a new name"));
        }
        let old = old.map(|old| self.nodes[usize::from(old)].clone());
        if usize::from(node) == self.nodes.len() {
            check_name(name)?;
            let size = |zone: &&str| {
                self.nodes.iter().filter(|node| node.zone_name() == Some(zone)).count()
            };
            let smallest = zones(&self.nodes).into_iter().min_by_key(size);
            let zone = smallest.filter(|_| old.is_none()).map(str::to_owned);
            self.nodes.push(Node { name: name.to_owned(), zone, weight: None, door: true });
        }
        if let Some(old) = old {
            let heir = &mut self.nodes[usize::from(node)];
            (heir.zone, heir.weight) = (
                heir.zone.take().or(old.zone_name().map(str::to_owned)),
                heir.weight.or(old.weight),
            );
        }
        self.members.push(node);
        Ok(node)
    }
}

/// The zones of these nodes, each once.
pub(super) fn zones(nodes: &[Node]) -> Vec<&str> {
    let mut zones: Vec<&str> = nodes.iter().filter_map(Node::zone_name).collect();
    zones.sort_unstable();
    zones.dedup();
    zones
}

/// A name must be valid as a directory, as a zone and as a word in a step.
pub(super) fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "._-".contains(letter);
    let is_good = name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && name.chars().all(is_plain)
        && name.parse::<Zone>().is_ok()
        && !RESERVED.contains(&name);
    is_good.then_some(()).ok_or_else(|| {
        format!(
            "`{name}` is not a valid name: use letters, digits and dashes, such as n6 or rack-2"
        )
    })
}

fn fault(verb: &str, amount: &[&str]) -> Result<StepAction, String> {
    let short = |text: &str| match parse_time(text)? {
        us @ 1..=limits::MAX_DELAY_US => Ok(us),
        _ => Err("a delay must be from 1us to 10s".to_owned()),
    };
    Ok(match (verb, amount) {
        ("kill", []) => StepAction::Kill,
        ("restart", []) => StepAction::Restart,
        ("upgrade", []) => StepAction::Upgrade,
        ("pause", []) => StepAction::Pause,
        ("wipe", []) => StepAction::Wipe,
        ("replace-disks", []) => StepAction::ReplaceDisks,
        ("fill-disk", []) => StepAction::FillDisk,
        ("delay", [time]) => StepAction::Delay { us: short(time)? },
        ("slow-disk", [time]) => StepAction::SlowDisk { us: short(time)? },
        ("drop", [share]) => {
            let percent = share.strip_suffix('%').and_then(|number| number.parse::<f64>().ok());
            let most = limits::MAX_LOSS_PERCENT;
            let percent = percent.filter(|percent| *percent > 0.0 && *percent <= most.into());
            let percent = percent
                .ok_or(format!("loss must be above 0% and at most {most}%; for more, use `cut`"))?;
            StepAction::Drop { ppm: (percent * 1e4) as u32 }
        }
        ("clock", [time]) if time.starts_with(['+', '-']) => {
            let ms = (parse_time(&time[1..])? / 1_000) as i64;
            StepAction::Clock { ms: if time.starts_with('-') { -ms } else { ms } }
        }
        _ => return Err(form(verb)),
    })
}

fn parse_rate(text: &str) -> Result<u32, String> {
    let rate = text.parse().ok().filter(|rate| *rate <= limits::MAX_RATE);
    rate.ok_or(format!("load must be a number of requests per second, up to {}", limits::MAX_RATE))
}

/// The usage of an action, or the list of actions if it is unknown.
fn form(verb: &str) -> String {
    match FORMS.iter().find(|(name, _)| *name == verb) {
        Some((_, form)) => format!("write {form}"),
        None => {
            let verbs = FORMS.map(|(name, _)| name).join(", ");
            format!("unknown action `{verb}`; use one of {verbs}")
        }
    }
}
