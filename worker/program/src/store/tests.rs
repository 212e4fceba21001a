//! Tests of the store, using a client that sends the same bytes as PyTorch's.

use std::time::Duration;

use super::*;

struct Client(TcpStream);

impl Client {
    fn new(store: &Store) -> Self {
        let mut stream = TcpStream::connect(store.address()).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(20)))
            .unwrap();
        stream.write_all(&[0]).unwrap();
        stream.write_all(&MAGIC_NUMBER.to_le_bytes()).unwrap();
        Self(stream)
    }

    fn send(&mut self, opcode: u8, strings: &[&str]) {
        let mut bytes = vec![opcode];
        strings
            .iter()
            .for_each(|text| write_string(&mut bytes, text.as_bytes()));
        self.0.write_all(&bytes).unwrap();
    }

    fn send_list(&mut self, opcode: u8, keys: &[&str]) {
        let mut bytes = vec![opcode];
        bytes.extend((keys.len() as u64).to_le_bytes());
        keys.iter()
            .for_each(|key| write_string(&mut bytes, key.as_bytes()));
        self.0.write_all(&bytes).unwrap();
    }

    fn add(&mut self, key: &str, increment: i64) -> i64 {
        self.send(4, &[key]);
        self.0.write_all(&increment.to_le_bytes()).unwrap();
        self.receive_number()
    }

    fn enter_barrier(&mut self, key: &str, num_clients: i64) {
        self.send(18, &[key]);
        self.0.write_all(&num_clients.to_le_bytes()).unwrap();
    }

    /// Asserts that the store has handled all requests, and has sent no response that is unread.
    fn assert_no_response(&mut self) {
        self.0.write_all(b"\x0dping").unwrap();
        assert_eq!(&read_array(&mut self.0).unwrap(), b"ping");
    }

    fn receive_number(&mut self) -> i64 {
        i64::from_le_bytes(read_array(&mut self.0).unwrap())
    }

    fn receive_string(&mut self) -> String {
        String::from_utf8(read_string(&mut self.0).unwrap()).unwrap()
    }

    fn receive_byte(&mut self) -> u8 {
        let [byte] = read_array(&mut self.0).unwrap();
        byte
    }
}

fn store() -> Store {
    Store::start(IpAddr::from([127, 0, 0, 1])).unwrap()
}

#[test]
fn wait_returns_once_all_keys_exist() {
    let store = store();
    let mut first = Client::new(&store);
    let mut second = Client::new(&store);
    assert_eq!((second.add("ranks", 1), second.add("ranks", 2)), (1, 3));
    first.send_list(5, &["a", "b"]);
    assert_eq!(first.receive_byte(), 1, "the keys do not exist yet");
    first.send_list(6, &["a", "b"]);
    second.send(1, &["a", "1"]);
    second.send(1, &["b", "2"]);
    assert_eq!(first.receive_byte(), 0);
    first.send_list(10, &["a", "b", "none"]);
    assert_eq!(
        [
            first.receive_string(),
            first.receive_string(),
            first.receive_string()
        ],
        ["1", "2", ""]
    );
    assert!(store.was_used());
}

#[test]
fn wait_continues_after_a_key_is_deleted_and_ends_when_it_is_canceled() {
    let store = store();
    let [mut waiter, mut other] = [(); 2].map(|()| Client::new(&store));
    waiter.send(1, &["a", "1"]);
    waiter.send_list(6, &["a", "b"]);
    waiter.assert_no_response();
    other.send(8, &["a"]);
    assert_eq!(other.receive_number(), 1);
    other.add("b", 1);
    waiter.assert_no_response();
    other.add("a", 1);
    assert_eq!(waiter.receive_byte(), 0);
    waiter.send_list(6, &["c"]);
    waiter.send(12, &[]);
    assert_eq!(waiter.receive_byte(), 1);
    other.add("c", 1);
    waiter.assert_no_response();
}

#[test]
fn compare_and_set_replaces_only_the_expected_value() {
    let store = store();
    let mut client = Client::new(&store);
    for (expected, value, current) in [
        ("x", "1", "x"),
        ("", "1", "1"),
        ("", "2", "1"),
        ("1", "2", "2"),
    ] {
        client.send(2, &["key", expected, value]);
        assert_eq!(
            client.receive_string(),
            current,
            "{expected:?} to {value:?}"
        );
    }
    client.send(9, &["key", "3"]);
    client.send(3, &["key"]);
    assert_eq!(client.receive_string(), "23");
}

#[test]
fn invalid_clients_and_clients_of_a_dropped_store_are_disconnected() {
    let store = store();
    let mut invalid_client = TcpStream::connect(store.address()).unwrap();
    invalid_client.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let mut rest = Vec::new();
    // The connection may be reset instead of closed.
    let _ = invalid_client.read_to_end(&mut rest);
    assert_eq!(rest, b"");
    let mut client = Client::new(&store);
    client.send_list(6, &["never"]);
    drop(store);
    assert_eq!(client.0.read(&mut [0]).unwrap_or(0), 0);
}

#[test]
fn queue_returns_values_in_order_and_wakes_one_consumer_per_value() {
    let store = store();
    let [mut producer, mut first, mut second] = [(); 3].map(|()| Client::new(&store));
    producer.send(15, &["queue"]);
    assert_eq!(producer.receive_number(), 0);
    for consumer in [&mut first, &mut second] {
        consumer.send_list(6, &["queue"]);
        consumer.assert_no_response();
    }
    producer.send(14, &["queue", "a"]);
    producer.send(1, &["unrelated", "1"]);
    producer.assert_no_response();
    assert_eq!(first.receive_byte(), 0);
    second.assert_no_response();
    producer.send(14, &["queue", "b"]);
    producer.send(16, &["queue"]);
    assert_eq!((producer.receive_number(), second.receive_byte()), (2, 0));
    for (consumer, length, value) in [(&mut first, 2, "a"), (&mut second, 1, "b")] {
        consumer.send(15, &["queue"]);
        assert_eq!(consumer.receive_number(), length);
        assert_eq!(consumer.receive_string(), value);
    }
    producer.send_list(5, &["queue"]);
    assert_eq!(producer.receive_byte(), 1, "an empty queue does not exist");
}

#[test]
fn barrier_returns_once_all_clients_have_arrived() {
    let store = store();
    let mut clients = [(); 3].map(|()| Client::new(&store));
    for num_arrived in 1..=2 {
        clients[num_arrived - 1].enter_barrier("barrier", 3);
        clients[num_arrived - 1].assert_no_response();
        clients[0].assert_no_response();
    }
    clients[2].enter_barrier("barrier", 3);
    assert_eq!(clients.each_mut().map(Client::receive_byte), [0; 3]);
    clients[0].send(17, &[]);
    assert_eq!(read_strings(&mut clients[0].0).unwrap(), [b"barrier"]);
}

#[test]
fn client_before_pytorch_2_2_uses_its_own_opcodes() {
    let store = store();
    let mut old = Client(TcpStream::connect(store.address()).unwrap());
    let set = 0;
    let get = 2;
    let add = 3;
    let delete = 8;
    old.send(add, &["init/"]);
    old.0.write_all(&1i64.to_le_bytes()).unwrap();
    assert_eq!(old.receive_number(), 1);
    old.send(set, &["key", "value"]);
    old.send(get, &["key"]);
    assert_eq!(old.receive_string(), "value");
    old.send(delete, &["key"]);
    assert_eq!(old.receive_number(), 1);
    assert_eq!(Client::new(&store).add("init/", 1), 2);
}
