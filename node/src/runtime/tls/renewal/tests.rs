//! Tests of which changes to certificate files are loaded, refused or ignored.

use std::fs;
use std::future::ready;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use kvorum_ring::NodeId;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime, pem::PemObject};
use tempfile::TempDir;

use super::{Comparison, Home, Look, Renewal};
use crate::identity::{
    AUTHORITY_FILE, CERTIFICATE_FILE, CERTIFICATE_VALID, ClusterAuthority, CredentialFiles, Issued,
    KEY_FILE, REVOKED_FILE, verifier,
};
use crate::runtime::tls::{Security, until_revoked};

const ME: NodeId = NodeId(7);

fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

fn write(directory: &Path, authority: &str, issued: &Issued) {
    let put = |name, text: &str| fs::write(directory.join(name), text).unwrap();
    put(AUTHORITY_FILE, authority);
    put(CERTIFICATE_FILE, &issued.certificate_pem);
    put(KEY_FILE, &issued.key_pem);
}

struct Fixture {
    directory: TempDir,
    authority: ClusterAuthority,
    comparison: Comparison,
}

fn fixture() -> Fixture {
    let directory = tempfile::tempdir().unwrap();
    let authority = ClusterAuthority::create("test", now()).unwrap();
    write(directory.path(), authority.certificate_pem(), &authority.issue_node(ME, now()).unwrap());
    let home = Home { node: ME, directory: directory.path().to_owned() };
    let (renewal, _current) = Renewal::begin(home, now()).unwrap();
    Fixture { directory, authority, comparison: renewal.comparison }
}

impl Fixture {
    fn look(&mut self) -> Look {
        self.comparison.look(CredentialFiles::read(self.directory.path()), now())
    }

    /// Polls twice, and returns the second result.
    fn looks(&mut self) -> Look {
        assert!(matches!(self.look(), Look::Same), "the first look only waits");
        self.look()
    }

    fn write(&self, issued: &Issued) {
        write(self.directory.path(), self.authority.certificate_pem(), issued);
    }

    fn issue(&self, node: NodeId, at: SystemTime) -> Issued {
        self.authority.issue_node(node, at).unwrap()
    }

    fn refusal(&mut self) -> String {
        match self.looks() {
            Look::Refused(error) => error,
            Look::Same => panic!("nothing was noticed"),
            Look::Renewed(_) => panic!("it was taken"),
        }
    }
}

#[test]
fn a_renewed_certificate_is_taken_once_it_stands_still() {
    let mut fixture = fixture();
    assert!(matches!(fixture.looks(), Look::Same));
    let later = now() + Duration::from_secs(3_600);
    fixture.write(&fixture.issue(ME, later));
    let Look::Renewed(security) = fixture.looks() else { panic!("not taken") };
    let expires = later + CERTIFICATE_VALID;
    let expires = expires.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis();
    assert_eq!(u128::from(security.expires_at_ms), expires);
    assert!(matches!(fixture.looks(), Look::Same), "it is taken once");
}

#[test]
fn files_that_are_still_changing_are_not_loaded() {
    let mut fixture = fixture();
    let renewed = fixture.issue(ME, now());
    // A new certificate beside the old key, then the new key.
    fs::write(fixture.directory.path().join(CERTIFICATE_FILE), &renewed.certificate_pem).unwrap();
    assert!(matches!(fixture.look(), Look::Same));
    fixture.write(&renewed);
    assert!(matches!(fixture.looks(), Look::Renewed(_)));
}

#[test]
fn unusable_files_leave_the_old_credentials_in_use_and_are_logged_once() {
    type Issue = fn(&Fixture) -> Issued;
    let cases: [(&str, Issue); 5] = [
        ("has expired", |it| it.issue(ME, now() - CERTIFICATE_VALID - Duration::from_secs(1))),
        ("is not valid yet", |it| it.issue(ME, now() + Duration::from_secs(3 * 24 * 3_600))),
        ("is of another authority", |_| {
            ClusterAuthority::create("test", now()).unwrap().issue_node(ME, now()).unwrap()
        }),
        ("its certificate says", |it| it.issue(NodeId(8), now())),
        ("certificate or its key", |it| {
            let key_pem = it.issue(ME, now()).key_pem;
            Issued { key_pem, ..it.issue(ME, now()) }
        }),
    ];
    for (expected, issue) in cases {
        let mut fixture = fixture();
        let before = CredentialFiles::read(fixture.directory.path()).unwrap();
        fixture.write(&issue(&fixture));
        let said = fixture.refusal();
        assert!(said.contains(expected), "{said}");
        assert!(matches!(fixture.looks(), Look::Same), "said once");
        assert!(fixture.comparison.used == before);
        // A valid certificate is still loaded afterwards.
        fixture.write(&fixture.issue(ME, now()));
        assert!(matches!(fixture.looks(), Look::Renewed(_)), "{expected}");
    }
}

#[test]
fn a_file_that_is_gone_or_nonsense_leaves_the_old_in_use() {
    let mut fixture = fixture();
    let path = fixture.directory.path().join(CERTIFICATE_FILE);
    let held = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    assert!(fixture.refusal().contains("node.pem"));
    fs::write(&path, "nonsense").unwrap();
    assert!(fixture.refusal().contains("no certificate"));
    fs::write(&path, held).unwrap();
    assert!(matches!(fixture.looks(), Look::Same), "it is the one in use");
}

#[test]
fn a_certificate_that_is_valid_later_is_taken_then() {
    let mut fixture = fixture();
    let days = |count: u64| Duration::from_secs(count * 24 * 3_600);
    fixture.write(&fixture.issue(ME, now() + days(3)));
    assert!(fixture.refusal().contains("not valid yet"));
    let found = CredentialFiles::read(fixture.directory.path());
    assert!(matches!(fixture.comparison.look(found, now() + days(3)), Look::Renewed(_)));
}

fn client_of(authority: &ClusterAuthority) -> CertificateDer<'static> {
    let pem = authority.issue_client(now()).unwrap().certificate_pem;
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

/// Whether the verifier of a handshake accepts a client's certificate.
fn passes_handshake(security: &Security, shown: &CertificateDer<'_>) -> bool {
    let at = UnixTime::since_unix_epoch(now().duration_since(SystemTime::UNIX_EPOCH).unwrap());
    let verifier = verifier(&security.credentials).build().unwrap();
    verifier.verify_client_cert(shown, &[], at).is_ok()
}

#[test]
fn an_authority_of_any_release_is_replaced_after_a_revocation() {
    let today = || ClusterAuthority::create("test", now()).unwrap();
    let earlier = || ClusterAuthority::of_earlier_release("test", now());
    let pairs =
        [(today(), today(), false), (earlier(), today(), false), (earlier(), earlier(), true)];
    for (old, next, share_a_name) in pairs {
        let mut fixture = Fixture { authority: old, ..fixture() };
        let (old, directory) = (&fixture.authority, fixture.directory.path().to_owned());
        let (revoked, kept, renewed) = (client_of(old), client_of(old), client_of(&next));
        fs::write(directory.join(REVOKED_FILE), old.revoke(&revoked, &[], now()).unwrap()).unwrap();
        let both = format!("{}{}", old.certificate_pem(), next.certificate_pem());
        for issued in [fixture.issue(ME, now()), next.issue_node(ME, now()).unwrap()] {
            write(&directory, &both, &issued);
            let Look::Renewed(security) = fixture.looks() else { panic!("not taken") };
            assert!(passes_handshake(&security, &kept) && passes_handshake(&security, &renewed));
            assert!(share_a_name || !passes_handshake(&security, &revoked));
            assert!(security.revokes(std::slice::from_ref(&revoked)));
        }
        // The old authority's list is still there.
        fs::write(directory.join(AUTHORITY_FILE), next.certificate_pem()).unwrap();
        let Look::Renewed(security) = fixture.looks() else { panic!("not taken") };
        assert!(passes_handshake(&security, &renewed) && !passes_handshake(&security, &kept));
        assert!(Renewal::begin(Home { node: ME, directory }, now()).is_ok());
    }
}

#[test]
fn the_clusters_lists_add_up_outlast_a_renewal_and_count_only_with_a_trusted_signature() {
    let mut fixture = fixture();
    let home = fixture.comparison.home.clone();
    let (mut renewal, _current) = Renewal::begin(home, now()).unwrap();
    let (own, foreign) = (&fixture.authority, &ClusterAuthority::create("test", now()).unwrap());
    let clients = [(); 3].map(|()| client_of(own));
    let lists = [own, own, foreign].into_iter().zip(&clients).map(|(signer, client)| {
        let pem = signer.revoke(client, &[], now()).unwrap();
        CertificateRevocationListDer::from_pem_slice(pem.as_bytes()).unwrap().to_vec().into()
    });
    let revoked = |security: &Security| clients.clone().map(|it| security.revokes(&[it]));
    assert_eq!(revoked(&renewal.enforce(lists.collect()).unwrap()), [true, true, false]);
    fixture.comparison = renewal.comparison;
    fixture.write(&fixture.issue(ME, now()));
    let Look::Renewed(security) = fixture.looks() else { panic!("not taken") };
    assert_eq!(revoked(&security), [true, true, false]);
}

#[test]
fn a_certificate_that_expires_while_it_is_in_use_is_reported() {
    let fixture = fixture();
    let (renewal, _current) = Renewal::begin(fixture.comparison.home.clone(), now()).unwrap();
    assert_eq!(renewal.errors(now()), Default::default());
    let errors = renewal.errors(now() + 2 * CERTIFICATE_VALID);
    assert!(errors.in_use.is_some_and(|error| error.starts_with("has expired")));
}

#[tokio::test]
async fn a_revoked_certificate_ends_what_was_opened_with_it_and_a_foreign_list_is_refused() {
    let mut fixture = fixture();
    let (revoked, other) = (client_of(&fixture.authority), client_of(&fixture.authority));
    let list = fixture.directory.path().join(REVOKED_FILE);
    let foreign = ClusterAuthority::create("test", now()).unwrap();
    fs::write(&list, foreign.revoke(&other, &[], now()).unwrap()).unwrap();
    assert!(fixture.refusal().contains("has signed this list"));
    fs::write(&list, fixture.authority.revoke(&revoked, &[], now()).unwrap()).unwrap();
    let Look::Renewed(security) = fixture.looks() else { panic!("not taken") };
    fs::write(&list, "").unwrap();
    assert!(fixture.refusal().contains("no list of revoked certificates"), "cut short");
    let (_sender, current) = tokio::sync::watch::channel(Rc::new(*security));
    until_revoked(current.clone(), Some(revoked)).await;
    for shown in [Some(other), None] {
        tokio::select! {
            biased;
            () = until_revoked(current.clone(), shown) => panic!("it is not revoked"),
            () = ready(()) => {}
        }
    }
}

#[test]
fn a_start_with_an_outdated_certificate_continues_and_one_with_a_foreign_one_does_not() {
    let directory = tempfile::tempdir().unwrap();
    let authority = ClusterAuthority::create("test", now()).unwrap();
    let home = Home { node: ME, directory: directory.path().to_owned() };
    let old = authority.issue_node(ME, now() - 2 * CERTIFICATE_VALID).unwrap();
    write(directory.path(), authority.certificate_pem(), &old);
    assert!(Renewal::begin(home.clone(), now()).is_ok());
    let other = ClusterAuthority::create("test", now()).unwrap();
    write(directory.path(), other.certificate_pem(), &authority.issue_node(ME, now()).unwrap());
    let error = Renewal::begin(home, now()).err().expect("refused").to_string();
    assert!(error.contains("is of another authority"), "{error}");
}
