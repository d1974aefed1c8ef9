//! The relay of `kv chaos`, which these tests put between their nodes, too.

#[path = "../../cli/src/lab/chaos/relay.rs"]
mod product;

use std::net::SocketAddr;
use std::time::Duration;

pub(crate) use product::{Link, Relay};

#[test]
fn a_relay_cuts_one_direction_of_one_pair_and_nothing_else() {
    let nodes: Vec<_> = (0..3).map(|_| std::net::UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
    let port = |node: &std::net::UdpSocket| node.local_addr().unwrap().port();
    let relay = Relay::start(&nodes.iter().map(port).collect::<Vec<_>>(), 1).unwrap();
    let mut packet = [0; 16];
    // Only what must not come is given up early.
    let (awaited, briefly) = (crate::until::HANGS, Duration::from_millis(200));
    let mut passes = |from: usize, to: usize, back: SocketAddr, patience: Duration| {
        nodes[to].set_read_timeout(Some(patience)).unwrap();
        nodes[from].send_to(b"hello", back).unwrap();
        nodes[to].recv_from(&mut packet).ok().map(|(_, seen)| seen)
    };
    let [first, second] = &[relay.address(1), relay.address(2)];
    let seen = passes(0, 1, *first, awaited).expect("it comes through");
    assert_eq!(
        passes(1, 0, seen, awaited),
        Some(*first),
        "and its answer comes from where it went"
    );
    relay.set(&[0], &[1], Link::CUT);
    assert_eq!(passes(0, 1, *first, briefly), None);
    assert_eq!(passes(1, 0, seen, awaited), Some(*first), "the other direction is open");
    assert!(passes(0, 2, *second, awaited).is_some(), "and so are other pairs");
    relay.set(&[0], &[1], Link { loss: 0.0, delay: Duration::from_millis(5) });
    assert!(passes(0, 1, *first, awaited).is_some());
}
