//! A one-phase commit across a crash of a server with a binary log (T15).

use synod::resource::{OnePhaseOutcome, ResourceManager as _};

use super::one_phase::ProxiedShop;
use crate::{query, retry_until_ok};

/// MariaDB leaves it prepared, unless InnoDB happens to have flushed its log before the crash.
#[tokio::test(flavor = "multi_thread")]
async fn t15_one_phase_commit_survives_a_crash_and_is_never_in_doubt() {
    let server = crate::start_mysql().unwrap();
    let settings = [("log_bin", "binlog"), ("sync_binlog", "1")];
    server.start_with(&settings).unwrap();
    let shop = ProxiedShop::new(&server).await;
    let mut recovered_count = 0;
    for sold_count in 1..=8 {
        let sale = shop.begin_sale().await;
        let id = sale.id;
        shop.commit(sale).await.unwrap();
        server.kill().unwrap();
        server.start_with(&settings).unwrap();
        let [prepared] = query(&shop.url, ["XA RECOVER"]).await.unwrap();
        println!("left prepared: {}", prepared.len());
        // A listing completes the commit, and so does a resolution.
        match recovered_count {
            0 => assert_eq!(retry_until_ok(async || shop.store.in_doubt().await).await, []),
            _ => assert_eq!(shop.resolve(id).await, OnePhaseOutcome::Committed),
        }
        assert_eq!(shop.sold_count().await, sold_count);
        recovered_count += usize::from(!prepared.is_empty() || !crate::is_mariadb());
        if recovered_count == 2 {
            break;
        }
    }
}
