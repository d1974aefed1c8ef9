//! Startup: opens the directory, ports and store, and wires them to the driver.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::SystemTime;

use kvorum_antientropy::LeafKey;
use kvorum_gossip::{Membership, MembershipOptions};
use kvorum_protocol::ContextKeys;
use kvorum_protocol::message::Features;
use kvorum_store::limits::DISK_BYTES_USEFUL;
use kvorum_store::{
    DiskFiles, FragmentDirectory, IndexOpener, OpenError, Opened, Shard, ShardOptions, SledOpener,
    give_up_spare,
};
use quinn::Endpoint;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_local};

use crate::bulk::BulkOptions;
use crate::config::{Config, StoreConfig};
use crate::engine::{ClusterView, Engine, EngineOptions, PaceOptions};
use crate::epoch::Kept;
use crate::limits::{
    ABANDONED_EVERY_MS, ASK_CLOCK_EVERY_MS, EXCHANGE_EVERY_MS, GC_EVERY_MS, MISSED_KEYS_BYTES,
    READ_ALL_EVERY_MS, STEP_BYTES, STREAM_AFTER_RECORDS, USAGE_EVERY_MS,
};
use crate::runtime::bulk::{BulkParts, BulkReport, BulkThread};
use crate::runtime::clock::Clock;
use crate::runtime::cluster::Cluster;
use crate::runtime::driver::{Driver, Inbox, Parts, seed};
use crate::runtime::error::{Listener, RunError};
use crate::runtime::handicap::{self, FaultInjected};
use crate::runtime::http::{AdminSecurity, Question, accept_admin};
use crate::runtime::limits;
use crate::runtime::listener::{ClientPort, Guard, TcpSecurity, accept_quic, accept_tcp};
use crate::runtime::metrics::{Meters, SyncTimes, TimedFiles};
use crate::runtime::net::handshakes::Handshakes;
use crate::runtime::net::open_files::OpenFiles;
use crate::runtime::net::transport;
use crate::runtime::peers::{
    Accepted, Acceptor, AddressBook, BulkHandle, Dialler, LinkNumbers, Members, PeerEvent, accept,
    close_endpoint, system_lookup,
};
use crate::runtime::resume::Known;
use crate::runtime::storage::directory::{self, Directory};
use crate::runtime::storage::disk_space::{DiskSpace, Disks};
use crate::runtime::storage::encryption;
use crate::runtime::storage::epoch_file::{self, EpochFile};
use crate::runtime::storage::fragments_path::FragmentsPath;
use crate::runtime::storage::index_memory::{MemoryNotice, index_limit_bytes};
use crate::runtime::storage::last_loss::LastLoss;
use crate::runtime::storage::listings::{LISTINGS, take_listings};
use crate::runtime::storage::new_disk::NewDiskMark;
use crate::runtime::storage::placements::PLACEMENTS;
use crate::runtime::storage::saver::Saver;
use crate::runtime::storage::set_aside;
use crate::runtime::storage::workers::{StoreWorkers, WorkerReport, Workers};
use crate::runtime::tls::Current;
use crate::runtime::tls::rejections::Rejections;
use crate::runtime::tls::renewal::{Endpoints, Home, Renewal};

const MIB: u64 = 1 << 20;

/// A node's open ports. They accept no connections until the rest of the node is ready.
struct Ports {
    peers: Endpoint,
    clients_tcp: TcpListener,
    clients_quic: Endpoint,
    quic_security: Current,
    tcp_security: TcpSecurity,
    admin: TcpListener,
    admin_security: AdminSecurity,
}

impl Ports {
    fn endpoints(&self) -> Endpoints {
        Endpoints { peers: self.peers.clone(), clients: self.clients_quic.clone() }
    }
}

/// Runs a node until `stop` completes or a fatal error occurs.
pub(crate) async fn serve(
    root: &Path,
    config: Config,
    stop: impl Future<Output = ()> + 'static,
) -> Result<(), RunError> {
    let clock = Clock::start();
    encryption::check(root, &config)?;
    let mut directory = Directory::open(root)?;
    let (renewal, security) = Renewal::begin(home(&directory, &config), SystemTime::now())?;
    let ports = open_ports(&config, &security)?;
    let (stop_sender, stop_receiver) = watch::channel(false);
    spawn_local(pass_on(stop, stop_sender));
    let mut stopped = stop_receiver.clone();
    let endpoints = [ports.peers.clone(), ports.clients_quic.clone()];
    let life = async {
        let known = tokio::select! {
            biased;
            known = Known::gather(&directory, &config, (&ports.peers, &security)) => known?,
            _ = stopped.changed() => return Ok(()),
        };
        let ready = Ready { clock, renewal, security, ports, known, stop: stop_receiver };
        work(&mut directory, &config, ready).await
    };
    let ended = life.await;
    if let Err(RunError::Gone { .. } | RunError::Left { .. }) = ended {
        directory.note_gone();
    }
    for endpoint in &endpoints {
        close_endpoint(endpoint).await;
    }
    ended
}

/// The parts of a node that are set up before its store opens.
struct Ready {
    clock: Clock,
    renewal: Renewal,
    security: Current,
    ports: Ports,
    known: Known,
    stop: watch::Receiver<bool>,
}

/// Opens the store, and drives the machines until the node stops.
async fn work(directory: &mut Directory, config: &Config, ready: Ready) -> Result<(), RunError> {
    let Ready { clock, renewal, security, ports, known, stop } = ready;
    let syncs = Arc::new(SyncTimes::default());
    let (shard, store_workers) = open_store(directory, config, &known.context_keys, &syncs)?;
    let starts = directory.note_start()?;
    let last_loss = LastLoss::open(directory, &shard);
    let (cluster, resumed) = known.resume(directory, config, shard.store_id())?;
    let required_features = check_features(config, &cluster)?;

    let (peer_events, peers) = mpsc::channel(limits::PEER_EVENTS);
    let (client_events, clients) = mpsc::channel(limits::CLIENT_EVENTS);
    let (driver_questions, questions) = mpsc::channel(limits::ADMIN_QUESTIONS);
    let (reports, workers) = mpsc::channel(limits::DONE_JOBS);
    let (saver, saved) = start_metadata_saver(directory)?;
    let (epoch_saver, kept) = start_epoch_saver(directory, config, shard.store_id())?;
    let (serves, admitted) = watch::channel(false);
    let (members, known_members) = watch::channel(Members::new());

    let meters = Rc::new(Meters::new(syncs));
    let (bulk_reports, bulk) = mpsc::channel(limits::BULK_ORDERS);
    let view = cluster.view().clone();
    let (bulk_thread, bulk_handle, disks) =
        start_bulk(directory, config, &shard, (clock, view), (bulk_reports, &meters))?;
    let rejections = meters.rejections.clone();
    let process =
        Process::new(config, clock, known_members, (peer_events, bulk_handle), rejections);
    process.address_book.require(required_features);
    let (access, known_access) = watch::channel(cluster.access().clone());
    let (revocation_lists, lists) = watch::channel(cluster.revocation_lists());
    let dialler = dialler(config, &security, &ports.peers, &process);
    let guard = Guard::new(known_access, clock, client_events, &meters);
    let (admission, clock_off) = (guard.admission.clone(), guard.clock_off.clone());
    let acceptors = acceptors(config, &security, process, guard);
    let mut engine =
        engine(directory, config, &cluster, resumed).with_records(shard.stats().keys > 0);
    engine.note_last_loss(last_loss.number());
    let driver = Driver::new(Parts {
        me: config.node.id,
        clock,
        clock_off,
        engine,
        shard,
        workers: start_workers(store_workers, &reports, directory, config)?,
        bulk: bulk_thread,
        disks,
        memory: MemoryNotice::default(),
        membership: membership(config, starts),
        cluster,
        saver,
        epoch_saver,
        serves,
        dialler,
        members,
        access,
        security,
        revocation_lists,
        meters: Rc::clone(&meters),
        admission,
        starts,
        last_loss,
        set_aside: set_aside::found(&directory.path(&config.paths.log))?.into(),
        seed: rand::random(),
    });

    let renewing = renewal.spawn(clock, lists, ports.endpoints(), meters);
    let accepting = start_accepting(ports, acceptors, driver_questions, &admitted);
    log_ready(config, starts);
    let ended =
        driver.run(Inbox { peers, clients, workers, bulk, questions, saved, kept, stop }).await;
    accepting.iter().chain([&renewing]).for_each(JoinHandle::abort);
    ended
}

/// The features that the cluster requires of every member, if this node has them.
fn check_features(config: &Config, cluster: &Cluster) -> Result<Features, RunError> {
    let required = cluster.view().epoch.required_features();
    if config.features().contains(required) { Ok(required) } else { Err(RunError::NotEncrypted) }
}

fn log_ready(config: &Config, starts: u64) {
    tracing::info!(
        node = %config.node.id, name = config.node.name, peers = %config.listen.peers, clients = %config.listen.clients,
        starts, "ready"
    );
}

/// A saver, and the results of its writes.
type Saving<T> = Result<(Saver<T>, mpsc::Receiver<io::Result<()>>), RunError>;

fn start_metadata_saver(directory: &Directory) -> Saving<Vec<u8>> {
    let (path, (sender, saved)) = (directory.metadata_path(), mpsc::channel(1));
    let save = move |content: &Vec<u8>| directory::replace(&path, content);
    Ok((Saver::start("kv-facts", save, sender).map_err(RunError::Runtime)?, saved))
}

fn start_epoch_saver(directory: &Directory, config: &Config, store: u128) -> Saving<Arc<Kept>> {
    let log = directory.path(&config.paths.log);
    let (mut file, (sender, saved)) =
        (EpochFile::new(directory.epoch_path(), &log, store), mpsc::channel(1));
    let save = move |kept: &Arc<Kept>| file.save(kept);
    Ok((Saver::start("kv-epoch", save, sender).map_err(RunError::Runtime)?, saved))
}

/// Forwards the stop signal to the driver.
async fn pass_on(stop: impl Future<Output = ()>, driver: watch::Sender<bool>) {
    stop.await;
    // The driver may already have exited.
    let _ = driver.send(true);
}

fn engine(directory: &Directory, config: &Config, cluster: &Cluster, kept: Kept) -> Engine {
    let has_had_catalog = epoch_file::has_had_catalog(&directory.path(&config.paths.log));
    let view = cluster.view().clone();
    let least_per_s = config.store.background_floor_mib_per_s * MIB / STEP_BYTES;
    let options = EngineOptions {
        pace: PaceOptions { least_per_s, ..PaceOptions::default() },
        exchange_every_ms: EXCHANGE_EVERY_MS - rand::random_range(limits::EXCHANGE_JITTER_MS),
        gc_every_ms: GC_EVERY_MS,
        abandoned_every_ms: ABANDONED_EVERY_MS,
        usage_every_ms: USAGE_EVERY_MS,
        ask_clock_every_ms: ASK_CLOCK_EVERY_MS,
        missed_keys_bytes: MISSED_KEYS_BYTES,
        read_all_every_ms: READ_ALL_EVERY_MS,
        stream_after_records: STREAM_AFTER_RECORDS,
        planted: handicap::planted(),
        ..EngineOptions::default()
    };
    Engine::new(config.node.id, options, rand::random(), view)
        .resume(kept)
        .with_earlier_catalog(has_had_catalog)
}

fn home(directory: &Directory, config: &Config) -> Home {
    Home { node: config.node.id, directory: directory.path(&config.paths.certificates) }
}

fn open_ports(config: &Config, current: &Current) -> Result<Ports, RunError> {
    let listen = &config.listen;
    let told = &config.me().addresses;
    for (key, told, at) in
        [("peers", &told.peers, listen.peers), ("clients", &told.clients, listen.clients)]
    {
        if at.is_ipv4() && told.parse().is_ok_and(|told: SocketAddr| told.is_ipv6()) {
            tracing::warn!(
                "this node advertises {key} = {told}, but listen.{key} = {at} is IPv4 only: listen on [::] for both IPv4 and IPv6"
            );
        }
    }
    let security = current.borrow().clone();
    Ok(Ports {
        peers: transport::endpoint(Listener::Peers, listen.peers, Some(security.peers.clone()))?,
        admin: transport::tcp_listener(Listener::Admin, listen.admin)?,
        admin_security: AdminSecurity::of(listen.admin, current),
        clients_tcp: transport::tcp_listener(Listener::ClientsTcp, listen.clients)?,
        clients_quic: transport::endpoint(
            Listener::ClientsQuic,
            listen.clients,
            Some(security.clients_quic.clone()),
        )?,
        quic_security: current.clone(),
        tcp_security: match listen.dev_plaintext {
            true => TcpSecurity::Plaintext,
            false => TcpSecurity::Tls(current.clone()),
        },
    })
}

type LogFiles = TimedFiles<FaultInjected<DiskFiles>>;

type DiskShard = (Shard, StoreWorkers<LogFiles, kvorum_store::SledIndex>);

/// Opens the store, blocking for at most seconds to read the index and the log's tail. An unreadable log is set aside and replaced by an
/// empty one. The caller holds the directory's lock.
fn open_store(
    directory: &Directory,
    config: &Config,
    context_keys: &ContextKeys,
    syncs: &Arc<SyncTimes>,
) -> Result<DiskShard, RunError> {
    let leaf_key = LeafKey::derived_from(&context_keys.current);
    let log = directory.path(&config.paths.log);
    for path in [&log, &directory.path(&config.paths.index)] {
        check_writable(path)?;
    }
    set_aside::check_owner(&log, config)?;
    let fragments_path = FragmentsPath::of(directory.root(), config);
    fragments_path.check(config)?;
    let opened = match open_log(directory, config, (leaf_key, syncs), false) {
        Err(OpenError::Unreadable { segments }) => {
            let aside = set_aside::set_aside(&log, "unreadable")?;
            tracing::error!(
                log = %log.display(), set_aside = %aside.display(), segments,
                "THE LOG CANNOT BE READ. It was set aside, not deleted. This node starts empty, and rebuilds its records from \
                 the other replicas. Until that ends, a key missing here does not count towards a read quorum"
            );
            open_log(directory, config, (leaf_key, syncs), true)?
        }
        opened => opened?,
    };
    set_aside::note_owner(&log, config)?;
    let Opened { shard, committer, reader, indexer, compactor, report } = opened;
    fragments_path.check_log(shard.store_id())?;
    tracing::info!(?report, "store open");
    Ok((shard, StoreWorkers { committer, reader, indexer, compactor }))
}

/// Fails if a directory, which need not exist yet, is on a read-only mount. The store's own error would not name it.
fn check_writable(path: &Path) -> Result<(), RunError> {
    match path.ancestors().find(|it| it.exists()).map(|it| access(it, Access::WRITE_OK)) {
        Some(Err(Errno::ROFS)) => Err(RunError::ReadOnly { path: path.to_owned() }),
        _ => Ok(()),
    }
}

type OpenedLog = Opened<LogFiles, kvorum_store::SledIndex>;

fn open_log(
    directory: &Directory,
    config: &Config,
    (leaf_key, syncs): (LeafKey, &Arc<SyncTimes>),
    was_lost: bool,
) -> Result<OpenedLog, OpenError> {
    let log = directory.path(&config.paths.log);
    let files = DiskFiles::new(&log)?;
    let files = TimedFiles::new(FaultInjected(files), Arc::clone(syncs));
    let opener = index_opener(directory, config);
    let (scrub_bytes_per_s, scrub_every_ms) = scrub_pace(config);
    let mut options = ShardOptions {
        expects_existing: was_lost || directory.has_started_before(),
        leaf_key,
        segment_bytes: u32::try_from(config.store.segment_mib * MIB).unwrap_or(u32::MAX),
        table_bytes: bytes_of(config.store.table_mib),
        index_limit_bytes: index_limit_bytes(config, directory.root()),
        bearing_bytes: bytes_of(config.store.bearing_hints_mib),
        spare_bytes: bytes_of(config.store.spare_hints_mib),
        spare_ms: config.store.spare_hints_minutes * 60_000,
        scrub_bytes_per_s,
        scrub_every_ms,
        stagger_percent: rand::random_range(0..100),
        ..ShardOptions::default()
    };
    if let Some(DiskSpace { total_bytes, free_bytes }) = DiskSpace::of(&log) {
        options.fit_to_disk(total_bytes);
        if free_bytes < limits::START_BYTES && give_up_spare(&files)? {
            tracing::warn!(log = %log.display(), "the disk is full: a part of the reserve is used for the start");
        }
        if total_bytes < DISK_BYTES_USEFUL {
            let (mib, least_mib) = (total_bytes / MIB, DISK_BYTES_USEFUL / MIB);
            tracing::warn!(
                log = %log.display(), mib, least_mib,
                "the disk is too small for a node: most of it is reserved, and writes will soon be refused"
            );
        }
    }
    kvorum_store::open(Arc::new(files), opener, options, rand::random())
}

/// The scrub rate in bytes per second, for the log and the fragments each, and the interval in milliseconds.
fn scrub_pace(config: &Config) -> (u64, u64) {
    let StoreConfig { scrub_mib_per_s, scrub_days, .. } = config.store;
    (scrub_mib_per_s * MIB, scrub_days * 24 * 60 * 60 * 1_000)
}

fn index_opener(directory: &Directory, config: &Config) -> SledOpener {
    let index = directory.path(&config.paths.index);
    SledOpener::new(&index, config.store.index_cache_mib * MIB)
}

fn start_workers(
    workers: StoreWorkers<LogFiles, kvorum_store::SledIndex>,
    reports: &mpsc::Sender<WorkerReport>,
    directory: &Directory,
    config: &Config,
) -> Result<Workers, RunError> {
    Workers::start(workers, reports, remove_index(directory, config)).map_err(RunError::Runtime)
}

/// Opens the fragment files, and starts the bulk thread and the disk monitor.
fn start_bulk(
    directory: &Directory,
    config: &Config,
    shard: &Shard,
    (clock, view): (Clock, Arc<ClusterView>),
    (reports, meters): (mpsc::Sender<BulkReport>, &Meters),
) -> Result<(BulkThread, BulkHandle, Disks), RunError> {
    let [log, index] = [&config.paths.log, &config.paths.index].map(|path| directory.path(path));
    let place = FragmentsPath::of(directory.root(), config);
    check_writable(&place.path)?;
    let new_disk = NewDiskMark::open(directory, shard.is_rebuilding() || place.is_new())?;
    let files = FaultInjected(DiskFiles::new(&place.path).map_err(OpenError::from)?);
    place.claim(config, shard.store_id())?;
    let listings = log.join(LISTINGS);
    let (fragments, held) =
        FragmentDirectory::open_saved(Arc::new(files), take_listings(&listings), None)
            .map_err(|error| place.cannot_open(error))?;
    let fragments = Arc::new(fragments.requiring(place.required_file()));
    let restored_listings = fragments.restored_subdirectories();
    tracing::info!(
        fragments = held.len(),
        restored_listings,
        "opened the fragments of large values"
    );
    let (scrub_bytes_per_s, scrub_every_ms) = scrub_pace(config);
    let options = BulkOptions {
        scrub_bytes_per_s,
        scrub_every_ms,
        planted: handicap::planted(),
        ..BulkOptions::default()
    };
    let (me, fragment_options) = (config.node.id, place.options());
    let probed = Arc::clone(&fragments);
    let probe = move |is_suspect| match is_suspect {
        true => probed.probe(fragment_options),
        false => Ok(probed.check_presence()?),
    };
    let placements = log.join(PLACEMENTS);
    let directories = [log, index, directory.root().to_owned(), place.path];
    let disks = Disks::start(directories, probe).map_err(RunError::Runtime)?;
    let (counts, write_errors) = (Arc::clone(&meters.fragments), disks.write_errors());
    let parts = BulkParts {
        me,
        clock,
        view,
        directory: fragments,
        options,
        fragment_options,
        held,
        listings,
        placements,
        new_disk,
        reports,
        counts,
        write_errors,
    };
    let (thread, bulk_handle) = BulkThread::start(parts).map_err(RunError::Runtime)?;
    Ok((thread, bulk_handle, disks))
}

/// Returns a closure that deletes the index, so that the next start rebuilds it.
fn remove_index(directory: &Directory, config: &Config) -> impl FnOnce() + Send + use<> {
    let mut opener = index_opener(directory, config);
    move || {
        if let Err(error) = opener.destroy() {
            tracing::error!(%error, "the index cannot be removed: remove its files before the next start");
        }
    }
}

fn bytes_of(mib: u64) -> usize {
    usize::try_from(mib.saturating_mul(MIB)).unwrap_or(usize::MAX)
}

fn dialler(
    config: &Config,
    security: &Current,
    endpoint: &Endpoint,
    process: &Process,
) -> Rc<Dialler> {
    Rc::new(Dialler {
        me: config.node.id,
        endpoint: endpoint.clone(),
        security: security.clone(),
        cluster: config.cluster.name.clone(),
        process: process.number,
        features: config.features(),
        clock: process.clock,
        address_book: process.address_book.clone(),
        accepted: process.accepted.clone(),
        numbers: process.links.clone(),
        events: process.events.clone(),
        bulk: process.bulk.clone(),
        rejections: process.rejections.clone(),
    })
}

/// Starts without seeds. The driver supplies the members.
fn membership(config: &Config, starts: u64) -> Membership {
    let (address, seeds) = (seed(config.node.id, &config.me().addresses.peers).address, Vec::new());
    Membership::new(
        MembershipOptions { me: config.node.id, address, renewal: starts, seeds },
        rand::random(),
    )
}

/// State shared by all peer connections of this process.
struct Process {
    /// Random for each process.
    number: u64,
    clock: Clock,
    links: Rc<LinkNumbers>,
    members: watch::Receiver<Members>,
    events: mpsc::Sender<PeerEvent>,
    bulk: BulkHandle,
    rejections: Rc<Rejections>,
    address_book: Rc<AddressBook>,
    accepted: Rc<Accepted>,
}

impl Process {
    fn new(
        config: &Config,
        clock: Clock,
        members: watch::Receiver<Members>,
        (events, bulk): (mpsc::Sender<PeerEvent>, BulkHandle),
        rejections: Rc<Rejections>,
    ) -> Process {
        let listed = config.cluster.members.iter();
        let settings = listed.map(|member| (member.id, member.addresses.peers.clone())).collect();
        let address_book = Rc::new(AddressBook::new(members.clone(), settings, system_lookup()));
        let (number, links, accepted) = (rand::random(), Rc::default(), Rc::default());
        Process { number, clock, links, members, events, bulk, rejections, address_book, accepted }
    }
}

/// Builds the shared state of the peer port and the client port.
fn acceptors(
    config: &Config,
    security: &Current,
    process: Process,
    guard: Guard,
) -> (Acceptor, ClientPort) {
    let (me, cluster) = (config.node.id, config.cluster.name.clone());
    let acceptor = Acceptor {
        me,
        cluster: cluster.clone(),
        process: process.number,
        features: config.features(),
        clock: process.clock,
        security: security.clone(),
        members: process.members.clone(),
        numbers: process.links,
        events: process.events,
        bulk: process.bulk,
        handshakes: Handshakes::new(),
        rejections: process.rejections,
        accepted: process.accepted,
        address_book: process.address_book,
    };
    let places = OpenFiles::raise().places();
    (acceptor, ClientPort::new(places, me, cluster, process.members, guard))
}

/// Starts the accept loops. Client connections wait until `admitted` is true.
fn start_accepting(
    ports: Ports,
    (acceptor, port): (Acceptor, ClientPort),
    driver: mpsc::Sender<Question>,
    admitted: &watch::Receiver<bool>,
) -> [JoinHandle<()>; 4] {
    let Ports { peers, clients_tcp, clients_quic, quic_security, tcp_security, .. } = ports;
    let Ports { admin, admin_security, .. } = ports;
    let (rejections, port) = (port.rejections.clone(), Rc::new(port));
    [
        spawn_local(accept(peers, Rc::new(acceptor))),
        spawn_local(once(admitted.clone(), accept_quic(clients_quic, quic_security, port.clone()))),
        spawn_local(once(admitted.clone(), accept_tcp(clients_tcp, tcp_security, port))),
        spawn_local(accept_admin(admin, admin_security, driver, rejections)),
    ]
}

async fn once(mut admitted: watch::Receiver<bool>, accepting: impl Future<Output = ()>) {
    if admitted.wait_for(|admitted| *admitted).await.is_ok() {
        accepting.await;
    }
}
