//! Groups the commands in `kv --help`, and suggests equivalents for commands from other systems.

use std::fmt::Write;

use clap::Command;

/// The headings of `kv --help`, each with its commands.
const GROUPS: [(&str, &[&str]); 8] = [
    ("Get started", &["demo", "dev"]),
    (
        "Keys and values",
        &[
            "put",
            "get",
            "stat",
            "delete",
            "lock",
            "ls",
            "watch",
            "conflicts",
            "versions",
            "uploads",
            "bucket",
        ],
    ),
    ("Values that merge (CRDTs)", &["counter", "set", "register", "map"]),
    ("Back up and copy", &["backup", "restore", "mirror", "export", "import"]),
    ("Run a cluster", &["cluster", "node", "s3", "auth", "cert", "repair", "hints", "tasks"]),
    ("Inspect a cluster", &["status", "stats", "top", "ring", "key", "tombstones", "diag"]),
    ("Measure and simulate", &["bench", "sim", "chaos"]),
    ("This program", &["completions", "man", "version"]),
];

/// Commands that `kv` does not have, and what to use instead.
const ADVICE: [(&[&str], &str); 7] = [
    (&["help"], "kv --help lists the commands, and kv COMMAND --help explains one."),
    (
        &["cat", "cp", "read", "write", "upload", "download"],
        "kv put stores a value or a file, and kv get reads it.",
    ),
    (&["set"], "kv put KEY VALUE stores a value. kv set is for buckets of sets."),
    (&["keys", "scan"], "kv ls lists keys."),
    (
        &["start", "serve", "server", "run"],
        "kv dev runs a cluster on this machine, and kv node start DIR runs one node.",
    ),
    (
        &["add", "join", "node add"],
        "kv cluster invite, kv node join and kv cluster join add a node: docs/operate/cluster.md.",
    ),
    (&["leave", "node remove", "node rm", "node leave"], "kv cluster leave NODE removes a node."),
];

/// Sets a help template that lists the subcommands under several headings. clap itself supports only one.
///
/// No empty line separates the groups, because programs that parse help texts read from "Commands:" to the next empty line.
pub(super) fn grouped(command: Command) -> Command {
    let (header, literal) = (command.get_styles().get_header(), command.get_styles().get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    let _ = writeln!(template, "\n{header}Commands:{header:#}");
    for (heading, names) in GROUPS {
        let _ = writeln!(template, " {header}{heading}:{header:#}");
        for verb in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let (name, about) = (verb.get_name(), verb.get_about().cloned().unwrap_or_default());
            let _ = writeln!(template, "  {literal}{name:<11}{literal:#}  {about}");
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

/// The advice for a command line whose command is unknown.
pub(super) fn advice(arguments: &[String]) -> Option<&'static str> {
    let words = || arguments.iter().filter(|word| !word.starts_with('-'));
    let begins = |tried: &&str| {
        tried.split(' ').eq(words().take(tried.split(' ').count()).map(String::as_str))
    };
    ADVICE.iter().find(|(tried, _)| tried.iter().any(begins)).map(|(_, advice)| *advice)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::{GROUPS, advice, grouped};
    use crate::command::Arguments;

    #[test]
    fn every_verb_is_listed_under_one_heading() {
        let command = Arguments::command();
        let mut verbs: Vec<&str> = command.get_subcommands().map(|verb| verb.get_name()).collect();
        let mut listed = GROUPS.map(|(_, names)| names).concat();
        verbs.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, verbs);
        let help = grouped(command.clone()).render_help().to_string();
        for part in ["Keys and values:\n  put ", "--json", "--help", "Examples:"] {
            assert!(help.contains(part), "{part}: {help}");
        }
        let section = help.split("\n\n").find(|section| section.starts_with("Commands:\n"));
        assert_eq!(section.expect("a section").matches("\n  ").count(), verbs.len(), "{help}");
    }

    #[test]
    fn the_verbs_of_other_systems_work_or_lead_to_ours() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let parsed = |line: &str| Arguments::try_parse_from(words(&format!("kv {line}")));
        for (tried, ours) in [
            ("rm k", "delete k"),
            ("del k", "delete k"),
            ("list a/", "ls a/"),
            ("bucket list", "bucket ls"),
            ("cluster add n4", "cluster join n4"),
            ("cluster lost n2 --anew", "cluster lost n2 --force-recovery"),
            ("cluster remove n4", "cluster leave n4"),
        ] {
            let [tried, ours] =
                [tried, ours].map(|line| format!("{:?}", parsed(line).expect(line)));
            assert_eq!(tried, ours);
        }
        for (tried, ours) in [("-v set k v", "kv put"), ("node remove n1", "kv cluster leave")] {
            assert!(parsed(tried).is_err());
            assert!(advice(&words(tried)).is_some_and(|advice| advice.contains(ours)), "{tried}");
        }
        assert_eq!(advice(&words("node")), None);
    }
}
