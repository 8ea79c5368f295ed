//! `examples/accounts` as a user meets it.

use metasrv_tests::manifests::tools::top;
use metasrv_tests::shard::service::{Service, request};

fn read(path: &str) -> String {
    std::fs::read_to_string(top().join(path)).unwrap()
}

#[test]
fn the_example_is_short_and_has_no_plumbing() {
    let source = read("examples/accounts/src/main.rs");
    let lines: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    assert!(lines.len() <= 120, "{} lines", lines.len());
    for word in ["region", "epoch", "guard"] {
        assert!(!source.to_lowercase().contains(word), "it names {word}");
    }
}

#[test]
fn the_manual_quotes_the_example() {
    let source = read("examples/accounts/src/main.rs") + &read("examples/accounts/src/tests.rs");
    let source: Vec<&str> = source.lines().map(str::trim).collect();
    for page in ["README.md", "docs/start/first-service.md"] {
        let text = read(page);
        let blocks: Vec<&str> =
            text.split("```rust\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
        assert!(!blocks.is_empty(), "{page}");
        for line in blocks.iter().flat_map(|block| block.lines()).map(str::trim) {
            assert!(line.starts_with("//") || source.contains(&line), "{page}: {line}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_takes_any_request_and_returns_business_errors() {
    let service = Service::start().await;
    for (index, addr) in (1..).zip(&service.addrs) {
        let put = async |id: &str, body: &str| {
            request(addr, "PUT", &format!("/accounts/ad%C3%A1%2F/deposits/{id}"), body).await.unwrap()
        };
        assert_eq!(put(&index.to_string(), "10\r\n").await, (200, (10 * index).to_string()));
        assert_eq!(put("1", "10").await, (200, (10 * index).to_string()));
        assert_eq!(put("overdraft", "-99").await, (422, "insufficient funds".to_owned()));
        for (id, body) in [("1", "11"), ("x", "ten"), ("x", ""), ("x", "9223372036854775807"), ("%00", "1")] {
            assert_eq!(put(id, body).await.0, 422, "{id}: {body}");
        }
        assert_eq!(request(addr, "GET", "/accounts/%FF", "").await.unwrap().0, 400);
        assert_eq!(request(addr, "GET", "/accounts/nobody", "").await.unwrap(), (200, "0".to_owned()));
    }
    assert_eq!(service.database.number("SELECT count(*) FROM deposits WHERE name = 'adá/'").await, 3);

    let change = "ALTER TABLE accounts ADD pin text DEFAULT 'secret', ADD CHECK (balance <= 1000)";
    service.database.execute(change).await;
    for addr in &service.addrs {
        let refusal = request(addr, "PUT", "/accounts/ada/deposits/large", "1050").await.unwrap();
        assert_eq!(refusal, (422, "the store rejected a value; the service's log has the cause".to_owned()));
    }
    service.nodes[0].wait_for_log("1050, secret").await;
}
