//! Runs the queries of common mesh tools against a real Prometheus that scrapes Isthmus, and compares the results with
//! what clients sent. Also checks that every dashboard panel has data and that no alert fires without cause.

mod mesh;
mod panels;
mod tools;

use mesh::MonitoredMesh;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn tool_and_dashboard_queries_match_sent_requests() {
    test_support::require!(Tool("prometheus"));
    let mesh = MonitoredMesh::start().await;
    // Prometheus needs two samples to see an increase, so every series must exist before calls are counted.
    mesh.send_calls(1).await;
    let prometheus = mesh.start_prometheus().await;
    mesh.send_calls(mesh::ROUNDS).await;
    for query in tools::build_all_queries() {
        query.check(&prometheus).await;
    }
    tokio::select! {
        () = panels::check_dashboards_and_alerts(&prometheus) => {}
        never = mesh.keep_changing_catalog() => match never {},
    }
}
