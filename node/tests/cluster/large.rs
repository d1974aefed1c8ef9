//! Parts of large values over real connections and disks.

use bytes::Bytes;
use kvorum_protocol::limits::PIECE_BYTES;
use kvorum_protocol::message::{
    BeginUpload, GetRange, PlacePart, PutPiece, RequestError, RequestOptions, SealPart,
};
use kvorum_protocol::{Actor, ContentHash, Key, OperationId, Part, PartPlace, Request, Response};

use crate::client::Client;
use crate::nodes::{eventually, started};

fn key() -> Key {
    Key::new(&b"film"[..]).unwrap()
}

fn options() -> RequestOptions {
    RequestOptions::new(OperationId(1))
}

fn begin(client: &mut Client) -> Actor {
    let (bucket, key, options) = ("default".parse().unwrap(), key(), options());
    let begin = Request::BeginUpload(BeginUpload { bucket, key, options, ttl_ms: None });
    // Uploads are refused until every member has announced support for large values.
    eventually("an upload", || match client.ask(&begin) {
        Response::Put(done) => Some(done.dot.actor),
        _ => None,
    })
}

fn place(client: &mut Client, upload: Actor, number: u32) -> PartPlace {
    let (bucket, key, options) = ("default".parse().unwrap(), key(), options());
    let place = Request::PlacePart(PlacePart { bucket, key, upload, number, options });
    // Connections for large values may come up a moment after the others.
    eventually("three holders", || match client.ask(&place) {
        Response::Placed(placed) if placed.place.coding.data == 4 => Some(placed.place),
        _ => None,
    })
}

fn store(client: &mut Client, upload: Actor, bytes: &Bytes) -> Part {
    let place = place(client, upload, 0);
    for (piece, bytes) in (0..).zip(bytes.chunks(PIECE_BYTES as usize)) {
        let (bucket, key, options) = ("default".parse().unwrap(), key(), options());
        let (place, bytes) = (place.clone(), Bytes::copy_from_slice(bytes));
        let hash = ContentHash::of_piece(&bytes);
        let piece = PutPiece { bucket, key, upload, place, piece, bytes, options };
        let stored = client.ask(&Request::PutPiece(piece));
        assert!(matches!(&stored, Response::Piece(done) if done.hash == hash), "{stored:?}");
    }
    let (bucket, key, options) = ("default".parse().unwrap(), key(), options());
    let length = bytes.len() as u32;
    let seal = SealPart { bucket, key, upload, place, length, options };
    match client.ask(&Request::SealPart(seal)) {
        Response::Sealed(sealed) => sealed.part,
        other => panic!("{other:?}"),
    }
}

fn read(
    client: &mut Client,
    upload: Actor,
    part: &Part,
    offset: u32,
    length: u32,
) -> Result<Bytes, RequestError> {
    let (bucket, key, options) = ("default".parse().unwrap(), key(), options());
    let range =
        GetRange { bucket, key, upload, part: *part, offset, length, options, unverified: false };
    match client.ask(&Request::GetRange(range)) {
        Response::Range(range) => Ok(range.bytes),
        Response::Error { error } => Err(error),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_part_is_readable_through_every_node_with_one_down_and_after_its_restart() {
    let mut cluster = started(3);
    let bytes: Bytes = (0..2 * PIECE_BYTES + 12_345).map(|place| (place / 7) as u8).collect();
    let mut client = cluster.nodes[0].client();
    let upload = begin(&mut client);
    let part = store(&mut client, upload, &bytes);
    let whole = |client: &mut Client| {
        let pieces = (0..3).map(|piece| {
            let length = part.coding.piece_length(part.length, piece);
            eventually("a piece", || read(client, upload, &part, piece * PIECE_BYTES, length).ok())
        });
        pieces.collect::<Vec<Bytes>>().concat()
    };
    for node in &cluster.nodes {
        assert!(whole(&mut node.client()) == bytes);
    }
    cluster.nodes[1].stop().unwrap();
    assert!(whole(&mut cluster.nodes[2].client()) == bytes);
    cluster.nodes[1].start();
    assert!(whole(&mut cluster.nodes[1].client()) == bytes);
}
