//! An instance that fails is left out where others do better, and nowhere else.

use crate::support::*;
use http::StatusCode;

/// By one client, and so one worker: how many of its requests failed.
async fn failures(proxy: &Proxy, app: &str, requests: usize) -> usize {
    let mut client = client(proxy.address).await;
    let mut failed = 0;
    for _ in 0..requests {
        let host = format!("{app}.localhost");
        let (status, _) = fetch(&mut client, request("POST", &host, "/", empty())).await.unwrap();
        failed += usize::from(status != StatusCode::OK);
    }
    failed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outlier_instance_is_temporarily_ejected() {
    let apps = [App::start("one").await, App::start("two").await, App::start(FAILING).await];
    let proxy = Proxy::start().await;
    let [one, two, failing] = apps.each_ref().map(|app| app.address);
    // Of the second app all fail: nobody is better.
    let services: &[(&str, &[_])] =
        &[("some", &[(1, one), (2, two), (3, failing)]), ("all", &[(4, failing), (5, failing)])];
    proxy.serve(table(1, services)).await;

    let failed = failures(&proxy, "some", 300).await;
    // Five, and one for each time that it was given another chance on a machine that was slow.
    assert!((5..10).contains(&failed), "{failed} of 300");
    assert_eq!(failures(&proxy, "all", 100).await, 100);

    let stats = proxy.supervisor().stats().await.unwrap();
    assert!(stats.services[&key("some")].left_out > 0);
    // One at most: before the other was ever asked.
    assert!(stats.services[&key("all")].left_out <= 1);
    proxy.end().await;
}
