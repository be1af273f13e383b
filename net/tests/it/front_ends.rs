//! Further front ends beside the shard's own port.

use crate::common::strangers::{CLIENT, STRANGER, works};
use crate::common::{Cluster, Mood, SECOND, Stranger, hello};
use bytes::Bytes;
use std::collections::BTreeMap;
use tidelog::internal::transport::{ClientRef, Event, Queue};
use tidelog_io::{Completion, ConnId, Io, ListenerId, Op, Output};
use tidelog_net::internal::{FrontEnd, TagClass};
use tidelog_protocol::{Reply, Request, Response, Write};
use tidelog_types::{Address, Monotonic, PartitionId};

/// A front end that accepts one connection, appends the first bytes from it, and answers with their index as text.
struct OneAppend {
    address: Address,
    class: Option<TagClass>,
    conns: BTreeMap<u64, ConnId>,
    answers: Vec<(u64, String)>,
}

impl FrontEnd for OneAppend {
    fn address(&self) -> Address {
        self.address.clone()
    }

    fn start(&mut self, io: &mut dyn Io, listener: ListenerId, class: TagClass) {
        self.class = Some(class);
        io.submit(class.tag(1), Op::Accept { listener });
    }

    fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<Event>) {
        let (class, number) = (self.class.unwrap(), TagClass::number(completion.tag.value));
        match completion.result.unwrap() {
            Output::Connected { conn, .. } => {
                self.conns.insert(number, conn);
                let buffer = tidelog_io::RecvBuffer::new(4096);
                io.submit(class.tag(number), Op::Recv { conn, buffer });
            }
            Output::Received { buffer, bytes } => {
                let payload = Bytes::copy_from_slice(&buffer.bytes[..bytes]);
                let (partition, payload_crc) = (PartitionId(0), crc32c::crc32c(&payload));
                let request = Request::Write(Write::Append {
                    partition,
                    session: None,
                    conditions: None,
                    batch: payload.into(),
                    payload_crc,
                    by: tidelog_types::PrincipalId::NONE,
                });
                let client = ClientRef { connection: class.connection(number), request: 0 };
                events.push(Event::Request { client, request });
            }
            _ => {}
        }
    }

    fn tick(&mut self, _: &mut dyn Io, _: &mut Vec<Event>) {}

    fn deadline(&self) -> Option<Monotonic> {
        None
    }

    fn respond(&mut self, client: ClientRef, response: Response) {
        let Ok(Reply::Appended { position, .. }) = response else { panic!("{response:?}") };
        self.answers.push((TagClass::number(client.connection), position.index.0.to_string()));
    }

    fn flush(&mut self, io: &mut dyn Io) {
        for (number, text) in self.answers.drain(..) {
            let send = Op::Send { conn: self.conns[&number], data: vec![text.into()].into() };
            io.submit(self.class.unwrap().tag(number), send);
        }
    }

    fn queues(&self) -> Vec<Queue> {
        Vec::new()
    }
}

#[test]
fn front_ends_that_use_the_same_numbers_each_get_their_own_completions_and_answers() {
    let mut cluster = Cluster::new(1);
    let addresses = [9092, 9093].map(|port| cluster.world.address(1, port));
    for address in addresses {
        let front_end =
            OneAppend { address: address.into(), class: None, conns: BTreeMap::new(), answers: Vec::new() };
        cluster.front_ends.push(Box::new(front_end));
    }
    (1..=3).for_each(|node| cluster.start(hello(node)));
    cluster.node(1).mood = Mood::Leads;
    cluster.plain_client(CLIENT);
    cluster.strangers.insert(STRANGER, Stranger::on(&cluster.world, STRANGER));
    let conns = addresses.map(|address| cluster.stranger_mut(STRANGER).dial(address));
    assert!(cluster.run_until(2 * SECOND, |c| c.all_up() && c.strangers[&STRANGER].conns.len() == 2));
    for conn in conns {
        cluster.stranger_mut(STRANGER).say(conn, b"x");
        assert!(cluster.run_until(SECOND, |c| !c.strangers[&STRANGER].conns[&conn].1.is_empty()));
        works(&mut cluster);
    }
    assert_eq!(conns.map(|conn| cluster.strangers[&STRANGER].conns[&conn].1.clone()), [b"1", b"3"]);
}
