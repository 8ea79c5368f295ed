//! The service on a scratch PostgreSQL server, in virtual time.

use datanode::testing::TestMetasrv;
use datanode_postgres::testing::TestServer;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_balance_survives_the_crash_of_its_node() -> anyhow::Result<()> {
    let (database, metasrv) = (TestServer::start()?, TestMetasrv::start());
    let first = metasrv.node(1, Postgres::connect(&database.url(), SCHEMA).await?).await?;
    metasrv.create_hash_keyspace("accounts", 4).await?;
    let second = metasrv.node(2, Postgres::connect(&database.url(), SCHEMA).await?).await?;

    assert_eq!(deposit(&first, "ada", "a", 100).await?, 100);
    drop(first);
    metasrv.advance(Duration::from_secs(10)).await;
    assert_eq!(deposit(&second, "ada", "a", 100).await?, 100, "a repeated deposit counts once");
    assert_eq!(deposit(&second, "ada", "b", -101).await, Err(Error::rejected("insufficient funds")));
    assert!(matches!(deposit(&second, "ada", "a", 1).await, Err(Error::Rejected(_))));
    assert_eq!(balance(&second, "ada").await?, 100);
    Ok(())
}
