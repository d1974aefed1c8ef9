//! `kvorum.toml`: generated files parse, and errors name the wrong key.

#[path = "../../tests/fuzz/mod.rs"]
mod fuzz;

use kvorum_gossip::facts::NodeAddresses;
use kvorum_node::config::{
    ClusterConfig, Config, ConfigError, Invalid, ListenConfig, LogConfig, LogFormat, MemberConfig,
    NodeConfig, PathsConfig, StoreConfig,
};
use kvorum_ring::{NodeId, PartitionCount, Weight, Zone};

use crate::fuzz::Target;

fn member(number: u128) -> MemberConfig {
    MemberConfig {
        id: NodeId(number),
        name: format!("n{number}"),
        addresses: NodeAddresses {
            peers: format!("host-{number}.example:7400"),
            clients: "[2001:db8::1]:7401".to_owned(),
            admin: "10.0.0.1:7402".to_owned(),
        },
        zone: format!("rack-{number}").parse::<Zone>().unwrap(),
        weight: Weight::new(50).unwrap(),
    }
}

fn config() -> Config {
    Config {
        node: NodeConfig { id: NodeId(2), name: "n2".to_owned() },
        cluster: ClusterConfig {
            joined: false,
            name: "prod".to_owned(),
            partitions: PartitionCount::new(64).unwrap(),
            members: vec![member(1), member(2), member(3)],
        },
        listen: ListenConfig {
            peers: "0.0.0.0:7400".parse().unwrap(),
            clients: "127.0.0.1:7401".parse().unwrap(),
            admin: "0.0.0.0:7402".parse().unwrap(),
            dev_plaintext: true,
        },
        paths: PathsConfig { log: "/data/a \"quoted\" place/log".into(), ..PathsConfig::default() },
        store: StoreConfig {
            encryption: Some(kvorum_protocol::message::DiskEncryption::External),
            segment_mib: 8,
            table_mib: 4,
            index_mib: 512,
            index_cache_mib: 16,
            bearing_hints_mib: 3,
            spare_hints_mib: 0,
            spare_hints_minutes: 5,
            scrub_mib_per_s: 0,
            scrub_days: 30,
            background_floor_mib_per_s: 64,
        },
        log: LogConfig { level: "info,kvorum_node=debug".to_owned(), format: LogFormat::Json },
    }
}

#[test]
fn what_is_rendered_parses_to_the_same_settings() {
    let text = config().render();
    assert_eq!(Config::parse(&text), Ok(config()), "{text}");
    for line in text.lines().filter(|line| line.contains(" = ")) {
        let above = text[..text.find(line).unwrap()].lines().last().unwrap_or_default();
        let listed = ["id =", "name =", "peers =", "clients =", "admin ="]
            .iter()
            .any(|key| line.starts_with(key));
        assert!(above.starts_with('#') || listed, "no comment above: {line}");
    }
}

#[test]
fn a_file_with_only_what_is_needed_has_the_defaults() {
    let minimal: String = config()
        .render()
        .lines()
        .filter(|line| {
            let optional = [
                "[paths]",
                "[store]",
                "[log]",
                "partitions",
                "dev_",
                "certificates",
                "context_",
                "log =",
            ];
            let more = ["index", "segment", "table", "level", "format", "zone", "weight"];
            let hints = ["bearing", "spare", "scrub", "background", "encryption"];
            !optional.iter().chain(&more).chain(&hints).any(|key| line.starts_with(key))
        })
        .map(|line| format!("{line}\n"))
        .collect();
    let parsed = Config::parse(&minimal).unwrap();
    assert_eq!(parsed.paths, PathsConfig::default());
    assert_eq!(parsed.store, StoreConfig::default());
    assert_eq!(parsed.log, LogConfig::default());
    assert_eq!(parsed.cluster.partitions, PartitionCount::default());
    assert_eq!(parsed.cluster.members[0].zone, Zone::default());
    assert!(!parsed.listen.dev_plaintext);
}

#[test]
fn the_default_floor_is_hidden_from_earlier_releases_and_a_wrong_one_is_refused() {
    let text = Config { store: StoreConfig::default(), ..config() }.render();
    for (mib, is_valid) in [(0, false), (1, true), (1_024, true), (1_025, false)] {
        let set = format!("background_floor_mib_per_s = {mib}");
        let parsed = Config::parse(&text.replace("# background_floor_mib_per_s = 8", &set));
        assert_eq!(
            parsed.ok().map(|it| it.store.background_floor_mib_per_s),
            is_valid.then_some(mib)
        );
    }
}

#[test]
fn only_the_file_of_a_node_that_has_joined_has_a_key_that_earlier_releases_refuse() {
    let mut config = config();
    assert!(!config.render().contains("joined ="));
    config.cluster.joined = true;
    assert_eq!(Config::parse(&config.render()).unwrap(), config);
}

#[test]
fn the_memory_of_the_index_is_a_key_of_the_file_only_when_it_is_set() {
    let mut config = config();
    assert!(config.render().contains("\nindex_mib = 512\n"));
    config.store.index_mib = 0;
    let text = config.render();
    assert!(text.contains("\n# index_mib = 0\n"), "{text}");
    assert_eq!(Config::parse(&text.replace("# index_mib", "index_mib")).unwrap(), config);
    assert_eq!(Config::parse(&text).unwrap(), config);
    let too_much = refused(|config| config.store.index_mib = 1 << 44);
    assert!(matches!(too_much, Invalid::Range { key: "store.index_mib", .. }), "{too_much}");
}

#[test]
fn an_unknown_key_is_an_error_that_names_it() {
    let text = config().render().replace("dev_plaintext", "dev_plaintxt");
    let Err(Invalid::Syntax(error)) = Config::parse(&text) else { panic!("refused") };
    assert!(error.to_string().contains("dev_plaintxt"), "{error}");
    let text = config().render().replace("[store]", "[stroe]");
    assert!(Config::parse(&text).unwrap_err().to_string().contains("stroe"));
}

#[track_caller]
fn refused(change: impl FnOnce(&mut Config)) -> Invalid {
    let mut config = config();
    change(&mut config);
    Config::parse(&config.render()).unwrap_err()
}

#[test]
fn settings_that_cannot_hold_are_refused() {
    assert_eq!(refused(|config| config.node.id = NodeId(9)), Invalid::NotAMember(NodeId(9)));
    assert!(matches!(refused(|config| config.node.name = "n1".into()), Invalid::OtherName { .. }));
    assert!(matches!(refused(|config| config.node.name = "a b".into()), Invalid::Name { .. }));
    assert_eq!(
        refused(|config| config.cluster.members[0].id = NodeId(2)),
        Invalid::MemberTwice(NodeId(2))
    );
    assert_eq!(
        refused(|config| config.cluster.members[0].name = "n3".into()),
        Invalid::NameTwice("n3".into())
    );
    assert!(matches!(refused(|config| config.store.segment_mib = 0), Invalid::Range { .. }));
    assert!(matches!(
        refused(|config| config.listen.admin = config.listen.peers),
        Invalid::PortTwice(_)
    ));
    for address in
        ["host", "host:", "host:0", ":7400", "ho st:7400", "2001:db8::1:7400", "[host]:7400"]
    {
        let error = refused(|config| config.cluster.members[0].addresses.peers = address.into());
        assert!(matches!(error, Invalid::Address { .. }), "{address}: {error}");
    }
}

#[test]
fn plaintext_is_only_possible_on_loopback() {
    for address in ["0.0.0.0:7401", "10.0.0.1:7401", "127.0.0.2:7401", "[::1]:7401"] {
        let error = refused(|config| config.listen.clients = address.parse().unwrap());
        assert!(matches!(error, Invalid::PlaintextBeyondLoopback(_)), "{address}: {error}");
    }
}

#[test]
fn a_mistyped_log_level_is_refused_and_never_means_silence() {
    let parse = LogConfig::parse_level;
    for (text, level) in [
        ("info", "info"),
        (" Warn\r\n", "Warn"),
        ("\"debug\"", "debug"),
        ("", "info"),
        ("off", "off"),
        ("info,kvorum_node=debug", "info,kvorum_node=debug"),
        ("warn, quinn", "warn,quinn"),
        ("quinn = debug", "quinn=debug"),
        ("kvorum_node", "kvorum_node"),
        ("kvorum", "kvorum"),
        ("kvorum_node::runtime=debug", "kvorum_node::runtime=debug"),
        ("kvorum_node[put{id=1}]=trace", "kvorum_node[put{id=1}]=trace"),
    ] {
        assert_eq!(parse(text), Ok(level.to_owned()));
    }
    for (text, wrong) in [
        ("inof", "inof"),
        ("warning", "warning"),
        ("loud,kvorum_node=debug", "loud"),
        ("info,kvorum_node=loud", "loud"),
        ("info;debug", "info;debug"),
        ("kvorum_nodes=debug", "kvorum_nodes"),
        ("kvorum_nod::runtime", "kvorum_nod::runtime"),
    ] {
        assert_eq!(parse(text), Err(Invalid::Level(wrong.to_owned())));
    }
    assert_eq!(refused(|config| config.log.level = "inof".into()), Invalid::Level("inof".into()));
}

#[test]
fn a_file_is_read_however_an_editor_saved_it() {
    let directory = tempfile::tempdir().unwrap();
    let text = config().render().replace('\n', "\r\n");
    let wide = text.encode_utf16().flat_map(u16::to_le_bytes);
    let wide: Vec<u8> = [0xff, 0xfe].into_iter().chain(wide).collect();
    for saved in [format!("\u{feff}{text}").into_bytes(), wide] {
        std::fs::write(directory.path().join("kvorum.toml"), saved).unwrap();
        assert_eq!(Config::load(directory.path()).unwrap(), config());
    }
    std::fs::write(directory.path().join("kvorum.toml"), b"# gr\xf6\xdfer").unwrap();
    let error = Config::load(directory.path()).unwrap_err().to_string();
    assert!(error.contains("kvorum.toml") && error.contains("UTF-8"), "{error}");
}

#[test]
fn a_missing_file_is_an_error_that_names_it() {
    let directory = tempfile::tempdir().unwrap();
    let error = Config::load(directory.path()).unwrap_err();
    assert!(matches!(error, ConfigError::Read { .. }));
    assert!(error.to_string().contains("kvorum.toml"), "{error}");
}

#[test]
fn fuzz_node_configs() {
    // Strip the comments: they are most of the file, and mutating them tests nothing.
    let text = config().render();
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    Target::new([lines.join("\n")]).rounds(200).run_on_text(|text| {
        let config = Config::parse(text).inspect_err(|why| assert_ne!(why.to_string(), "")).ok()?;
        assert_eq!(config.me().name, config.node.name);
        assert_eq!(Config::parse(&config.render()), Ok(config));
        Some(())
    });
}

#[test]
fn fuzz_log_levels() {
    Target::new(["info,kvorum_node::engine=debug", " 'WARN, quinn=3' "]).run_on_text(|text| {
        let level = LogConfig::parse_level(text).ok()?;
        // It is written into the settings, and checked again when they are read.
        assert!(LogConfig::parse_level(&level).is_ok(), "{level:?}");
        Some(())
    });
}
