//! Files on the client behave as with `cp` and `curl`.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

use crate::dev::{Dev, directory};
use crate::kv;
use crate::values::random_bytes;

#[test]
fn a_value_goes_to_any_file_and_the_file_stays_what_it_was() {
    let (home, place) = (directory(), directory());
    let dev = Dev::start(home.path(), 1);
    let at = |name: &str| place.path().join(name);
    let command = |file: &OsStr| {
        let mut command = dev.command(&["get", "k", "--file"]);
        command.arg(file).current_dir(place.path());
        command
    };
    let get = |file: &str| kv::run(command(file.as_ref()), b"");
    dev.kv_with_input(&["put", "k", "--file", "-"], b"hello").expect(0);
    assert_eq!(get("-").expect(0).text(), "hello");
    assert_eq!(dev.kv(&["get", "k", "--range", "-2"]).expect(0).text(), "lo");
    assert_eq!(dev.kv(&["get", "k", "--range", "-100"]).expect(0).text(), "hello");
    assert!(get("missing/").expect(2).stderr.contains("missing/"));
    assert_eq!(fs::read_dir(place.path()).expect("readable").count(), 0);

    fs::write(at("log"), "before ").expect("written");
    let mut appending = command("/dev/stdout".as_ref());
    appending.stdout(File::options().append(true).open(at("log")).expect("opened"));
    kv::run(appending, b"").expect(0);
    assert_eq!(fs::read(at("log")).expect("read"), b"before hello");

    for name in [&[b'n'; 255][..], "語".repeat(85).as_bytes(), b"a b\n"] {
        let name = OsStr::from_bytes(name);
        kv::run(command(name), b"").expect(0);
        assert_eq!(fs::read(place.path().join(name)).expect("read"), b"hello");
    }

    fs::write(at("settings"), "old").expect("written");
    fs::set_permissions(at("settings"), Permissions::from_mode(0o640)).expect("set");
    if rustix::process::geteuid().is_root() {
        chown(at("settings"), Some(12_345), Some(12_345)).expect("given away");
    }
    let access = || fs::metadata(at("settings")).map(|it| (it.uid(), it.gid(), it.mode())).ok();
    let before = access();
    get("settings").expect(0);
    assert_eq!(access(), before);
    let export = |file: &str| dev.kv(&["export", at(file).to_str().expect("text")]);
    export("settings").expect(0);
    assert_eq!(access(), before);
    assert!(fs::read_to_string(at("settings")).expect("read").contains("kvorum-export"));
    let said = export("missing/all").expect(2).stderr;
    assert!(said.contains("missing/all") && !said.contains("missing/.tmp"), "{said}");

    fs::hard_link(at("log"), at("hard")).expect("linked");
    symlink("new", at("soft")).expect("linked");
    for (link, file) in [("hard", "log"), ("soft", "new")] {
        get(link).expect(0);
        assert_eq!(fs::read(at(file)).expect("read"), b"hello", "{link}");
    }
    assert_eq!(fs::read_dir(place.path()).expect("readable").count(), 8, "no part is left");

    let mut piped = dev.command(&["put", "large", "-"]);
    piped.env("TMPDIR", at("nowhere"));
    let said = kv::run(piped, &random_bytes(1, 2 << 20)).expect(2).stderr;
    assert!(said.contains("nowhere") && said.contains("TMPDIR"), "{said}");
}
