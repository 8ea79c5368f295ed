//! The part of the contract test that checks a store's [`Serials`].

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::served::DurableState;

use super::change_log::{Checked, expect};
use crate::fencing::server::INSTALLATION;
use crate::shard::{Claim, Error, KeyRange, Serial, Serials, Store};

/// Checks the serials of `store`, on regions and a keyspace of their own.
pub(super) async fn test<St: Store>(store: &St, serials: &dyn Serials<St::Tx>) -> Checked {
    let region = rand::random_range(1 << 53..1 << 62);
    let claim = |region, epoch| Claim::new(INSTALLATION, RegionId(region), Epoch(epoch), 1);
    let (keyspace, whole, at) =
        (format!("contract-{region}"), KeyRange::default(), |number| Serial::new(number, false));
    let renew = async |claim, range: &KeyRange, number| {
        store.raise(claim).await?;
        serials.renew_serial(claim, &keyspace, range, number).await
    };
    let begin = async |claim, number| {
        let mut tx = store.begin(claim).await?;
        serials.set_serial(&mut tx, number);
        Ok::<_, Error>(tx)
    };

    let stored = async || serials.stored_state(RegionId(region)).await;

    let first = claim(region, 1);
    expect("an unknown region has no state", stored().await?, DurableState::default())?;
    expect("a new claim has no serial", renew(first, &whole, 5).await?, Serial::NONE)?;
    let tx = begin(first, 6).await?;
    expect("a transaction finds the renewed serial", serials.serial_at_begin(&tx), at(5))?;
    store.commit(tx).await?;
    drop(begin(first, 7).await?);
    expect("only a commit sets the serial", serials.newest_serial(first).await?, (Epoch(1), at(6)))?;
    expect("a renewal returns the previous serial", renew(first, &whole, 2).await?, at(6))?;
    expect("a renewal never lowers the serial", serials.newest_serial(first).await?.1, at(6))?;

    let second = claim(region, 2);
    store.raise(second).await?;
    expect("a raise keeps the stored state", stored().await?, DurableState::new(Epoch(1), 6))?;
    expect("a serial belongs to one claim", renew(second, &whole, 1).await?, Serial::NONE)?;
    expect("a replaced claim has no serial", serials.newest_serial(first).await?, (Epoch(2), Serial::NONE))?;

    expect("a load ends with the serial", serials.end_load(second, begin(second, 7).await?).await?, at(1))?;

    let running = begin(second, 8).await?;
    renew(claim(region + 1, 1), &KeyRange { start: b"m".to_vec(), ..KeyRange::default() }, 1).await?;
    expect("a displaced claim cannot commit", store.commit(running).await.is_ok(), false)?;
    expect("a displaced claim has no serial", serials.newest_serial(second).await?.1, Serial::NONE)?;
    expect("a displaced claim keeps its state", stored().await?, DurableState::new(Epoch(2), 1))?;
    expect(
        "a displaced claim stays so",
        matches!(renew(second, &whole, 9).await, Err(Error::Fenced { .. })),
        true,
    )
}
