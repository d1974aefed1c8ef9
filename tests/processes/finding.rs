//! `kv` finds its cluster through any member's address, even if all nodes in its config file are down.

use std::fs;

use crate::kv;
use crate::site::Site;
use crate::until::until;

#[test]
fn any_address_leads_to_the_cluster_and_its_members_are_remembered() {
    let mut site = Site::start(3);
    let settings = site.home().join(".config/kvorum");
    let token = site.patiently(&["auth", "create", "app", "--bucket", "default:read,write"]).stdout;
    fs::write(settings.join("token"), token).expect("written");
    let config = |name: &str, endpoint: &str| {
        let path = settings.join(name);
        let text =
            format!("endpoints = [{endpoint:?}]\nca = \"authority.pem\"\ntoken_file = \"token\"");
        fs::write(&path, text).expect("written");
        path.to_str().expect("text").to_owned()
    };
    let address = |name| site.endpoint(name).split_once('@').expect("an id").1.to_owned();
    let (first, second) = (address("n1"), address("n2"));

    let remark = "only the buckets that the access token shows: default";
    assert!(!site.patiently(&["export"]).stderr.contains(remark), "the operator sees all");

    let app = config("app.toml", &first);
    site.patiently(&["put", "k", "v", "-w", "3", "--config", &app]);
    // The token of the default config is sent even to an endpoint whose address and node id that config does not list.
    config("config.toml", &site.endpoint("n1"));
    assert_eq!(site.patiently(&["get", "k", "--endpoint", &second]).text(), "v");
    for export in [&["export"][..], &["export", "--endpoint", &second]] {
        assert!(site.patiently(export).stderr.contains(remark), "{export:?}");
    }

    site.kill("n1");
    assert_eq!(site.patiently(&["get", "k", "--config", &app]).text(), "v");
    assert_eq!(site.patiently(&["get", "k"]).text(), "v");
    fs::remove_file(settings.join("app.toml.members")).expect("it was saved");
    site.kv(&["get", "k", "--config", &app]).expect(3);

    // Without a majority, n3 could be a removed node that has never heard of a later member.
    site.kill("n2");
    until("n3 is alone", || site.kv(&["status"]).text().contains("1 of 3 nodes up").then_some(()));
    let path = settings.join("config.toml.members");
    let later = format!("members = [\"{}@{first}\", ", "7".repeat(32));
    let saved = fs::read_to_string(&path).expect("saved").replace("members = [", &later);
    assert!(saved.contains(&later), "{saved}");
    // The status shows a silent node as down before the failure detector of n3 does.
    until("the members stay", || {
        fs::write(&path, &saved).expect("written");
        assert_eq!(site.patiently(&["get", "k", "-r", "1"]).text(), "v");
        (fs::read_to_string(&path).expect("saved") == saved).then_some(())
    });
}

#[test]
fn a_default_config_that_cannot_be_read_is_not_skipped() {
    let home = tempfile::tempdir().expect("a directory");
    let settings = home.path().join("kvorum");
    fs::create_dir(&settings).expect("created");
    std::os::unix::fs::symlink("on-a-disk-that-is-not-mounted", settings.join("config.toml"))
        .expect("linked");
    // Docker creates a directory where a file that it should mount is missing.
    fs::create_dir_all(home.path().join("mounted/kvorum/config.toml")).expect("created");
    std::os::unix::fs::symlink("not-mounted", home.path().join("linked")).expect("linked");
    for config_home in ["", "mounted", "linked"] {
        let mut command = kv::command(home.path());
        command.args(["get", "k"]).env("XDG_CONFIG_HOME", home.path().join(config_home));
        let refused = kv::run(command, b"").expect(2);
        assert!(refused.stderr.contains("config.toml"), "{}", refused.stderr);
    }
}
