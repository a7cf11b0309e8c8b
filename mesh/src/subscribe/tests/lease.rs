use pb::{agent_message::Kind, agent_reply::Kind as ReplyKind};

use super::*;
use crate::{
    model::EndpointState,
    subscribe::{LeaseAttachment, LeaseHolder, attach::AttachConfig},
};

fn build_test_workload() -> pb::Workload {
    pb::Workload {
        id: "pay-1".to_owned(),
        namespace: "shop".to_owned(),
        state: pb::EndpointState::Unhealthy.into(),
        services: vec![pb::WorkloadService {
            name: "pay".to_owned(),
            ..pb::WorkloadService::default()
        }],
        ..pb::Workload::default()
    }
}

fn spawn_attachment(nodes: &[&MockRegistryNode], identity: LocalIdentity, client: &ClientRuntime) -> LeaseAttachment {
    let settings = AttachConfig {
        retry: (Duration::from_millis(5), Duration::from_millis(50)),
        ..AttachConfig::new(nodes.iter().map(|node| node.address.clone()).collect::<Vec<_>>())
    };
    let lessee = LeaseHolder::Workload(build_test_workload());
    LeaseAttachment::spawn(
        settings,
        lessee,
        identity,
        &client.tasks,
        &client.metrics,
        &client.ready,
    )
}

fn build_attached_reply(lease_ttl_ms: u64) -> pb::AgentReply {
    pb::AgentReply {
        kind: Some(ReplyKind::Attached(pb::Attached {
            lease_ttl_ms,
            endpoint_ids: vec!["ep-1".to_owned()],
            revision: 5,
            ..pb::Attached::default()
        })),
    }
}

/// Returns the next message that is not a heartbeat.
async fn next_non_heartbeat(agent: &mut MockLeaseStream) -> Kind {
    loop {
        match agent.next().await.kind.expect("a kind") {
            Kind::Heartbeat(_) => {}
            kind => return kind,
        }
    }
}

#[tokio::test]
async fn attaches_sends_heartbeats_and_reports_state() {
    let mut registry = MockRegistry::new();
    let node = registry.start_node().await;
    let client = ClientRuntime::new();
    let attachment = spawn_attachment(&[&node], registry.proxy_identity(), &client);
    let mut agent = registry.accept_lease().await;
    assert_eq!(
        next_non_heartbeat(&mut agent).await,
        Kind::Attach(build_test_workload())
    );
    assert_eq!(client.ready.pending(), ["registered"]);
    assert!(!attachment.is_attached());
    agent.send(build_attached_reply(300)).await;
    await_with_timeout("readiness", client.ready.wait()).await;
    assert_eq!(attachment.endpoint_ids().borrow()["pay"], "ep-1");
    // Heartbeats are sent every third of the lease TTL.
    for _ in 0..3 {
        assert!(matches!(agent.next().await.kind, Some(Kind::Heartbeat(_))));
    }
    attachment.set_state(EndpointState::Ready);
    let ready = pb::StateChange {
        state: pb::EndpointState::Ready.into(),
    };
    assert_eq!(next_non_heartbeat(&mut agent).await, Kind::State(ready));
    let mut heavier = build_test_workload();
    heavier.weight = 500;
    heavier.state = pb::EndpointState::Ready.into();
    attachment.redefine(LeaseHolder::Workload(heavier.clone()));
    assert_eq!(next_non_heartbeat(&mut agent).await, Kind::Attach(heavier));
    client.shutdown().await;
}

#[tokio::test]
async fn failover_sends_latest_state_to_new_node() {
    let mut registry = MockRegistry::new();
    let (one, other) = (registry.start_node().await, registry.start_node().await);
    let client = ClientRuntime::new();
    let attachment = spawn_attachment(&[&one, &other], registry.proxy_identity(), &client);
    let mut agent = registry.accept_lease().await;
    next_non_heartbeat(&mut agent).await;
    agent.send(build_attached_reply(60_000)).await;
    wait_for_condition("attached", || attachment.is_attached()).await;
    drop(agent);
    one.kill().await;
    attachment.set_state(EndpointState::Draining);
    let mut agent = registry.accept_lease().await;
    // The node gets the new state whether it changed before or after the reconnect.
    let mut state = match next_non_heartbeat(&mut agent).await {
        Kind::Attach(workload) => workload.state(),
        other => panic!("{other:?}"),
    };
    agent.send(build_attached_reply(60_000)).await;
    if state != pb::EndpointState::Draining {
        state = match next_non_heartbeat(&mut agent).await {
            Kind::State(change) => change.state(),
            other => panic!("{other:?}"),
        };
    }
    assert_eq!(state, pb::EndpointState::Draining);
    client.shutdown().await;
}

#[tokio::test]
async fn rejected_definition_falls_back_until_resubmitted() {
    let mut registry = MockRegistry::new();
    let node = registry.start_node().await;
    let client = ClientRuntime::new();
    let attachment = spawn_attachment(&[&node], registry.proxy_identity(), &client);
    let mut agent = registry.accept_lease().await;
    next_non_heartbeat(&mut agent).await;
    agent.send(build_attached_reply(60_000)).await;
    wait_for_condition("attached", || attachment.is_attached()).await;
    assert_eq!(attachment.wait_for_rejection().await, None);

    let mut heavier = build_test_workload();
    heavier.weight = 500;
    attachment.redefine(LeaseHolder::Workload(heavier.clone()));
    assert_eq!(next_non_heartbeat(&mut agent).await, Kind::Attach(heavier.clone()));
    let refusal = Status::failed_precondition("weight 500, only up to 100");
    agent.replies.send(Err(refusal)).await.expect("client is connected");
    assert_eq!(
        attachment.wait_for_rejection().await.as_deref(),
        Some("weight 500, only up to 100")
    );
    let mut agent = registry.accept_lease().await;
    assert_eq!(
        next_non_heartbeat(&mut agent).await,
        Kind::Attach(build_test_workload()),
        "the old one stays"
    );
    agent.send(build_attached_reply(60_000)).await;
    wait_for_condition("attached", || attachment.is_attached()).await;
    attachment.set_state(EndpointState::Ready);
    assert!(
        matches!(next_non_heartbeat(&mut agent).await, Kind::State(_)),
        "a state change does not resubmit the definition"
    );

    attachment.redefine(LeaseHolder::Workload(heavier.clone()));
    heavier.state = pb::EndpointState::Ready.into();
    assert_eq!(next_non_heartbeat(&mut agent).await, Kind::Attach(heavier));
    agent.send(build_attached_reply(60_000)).await;
    assert_eq!(attachment.wait_for_rejection().await, None, "allowed meanwhile");
    client.shutdown().await;
}

#[tokio::test]
async fn rejected_registration_is_retried() {
    let mut registry = MockRegistry::new();
    let node = registry.start_node().await;
    let client = ClientRuntime::new();
    let attachment = spawn_attachment(&[&node], registry.proxy_identity(), &client);
    for _ in 0..2 {
        let agent = registry.accept_lease().await;
        let refusal = Status::resource_exhausted("tenant has too many endpoints");
        agent.replies.send(Err(refusal)).await.expect("client is connected");
    }
    let mut agent = registry.accept_lease().await;
    next_non_heartbeat(&mut agent).await;
    agent.send(build_attached_reply(60_000)).await;
    wait_for_condition("attached", || attachment.is_attached()).await;
    client.shutdown().await;
}

#[tokio::test]
async fn detach_waits_for_commit() {
    let mut registry = MockRegistry::new();
    let node = registry.start_node().await;
    let client = ClientRuntime::new();
    let attachment = spawn_attachment(&[&node], registry.proxy_identity(), &client);
    let mut agent = registry.accept_lease().await;
    next_non_heartbeat(&mut agent).await;
    agent.send(build_attached_reply(60_000)).await;
    wait_for_condition("attached", || attachment.is_attached()).await;
    attachment.set_state(EndpointState::Draining);
    assert!(matches!(next_non_heartbeat(&mut agent).await, Kind::State(_)));
    let node_side = async {
        assert_eq!(next_non_heartbeat(&mut agent).await, Kind::Detach(pb::Detach {}));
        let committed = |revision| pb::AgentReply {
            kind: Some(ReplyKind::CommittedRevision(revision)),
        };
        agent.send(committed(8)).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(attachment.is_attached(), "the first commit is that of the state change");
        agent.send(committed(9)).await;
    };
    await_with_timeout("detach", async { tokio::join!(attachment.detach(), node_side) }).await;
    // The client does not reattach, and the process keeps running.
    let again = tokio::time::timeout(Duration::from_millis(100), registry.attached.recv()).await;
    assert!(again.is_err() && !client.tasks.shutdown().is_triggered());
    client.shutdown().await;
}

#[tokio::test]
async fn detach_does_not_wait_for_unreachable_registry() {
    let registry = MockRegistry::new();
    let node = registry.start_node().await;
    let gone = MockRegistryNode {
        address: node.address.clone(),
        tasks: TaskSupervisor::new(Shutdown::default()),
    };
    node.kill().await;
    let client = ClientRuntime::new();
    let attachment = spawn_attachment(&[&gone], registry.proxy_identity(), &client);
    await_with_timeout("detach", attachment.detach()).await;
    client.shutdown().await;
}

#[tokio::test]
async fn node_that_answers_a_heartbeat_before_any_pod_state_is_too_old() {
    for is_old in [true, false] {
        let mut registry = MockRegistry::new();
        let node = registry.start_node().await;
        let client = ClientRuntime::new();
        let (sender, mut states) = tokio::sync::watch::channel(pb::PodState::default());
        let settings = AttachConfig {
            pod_states: Some(sender),
            ..AttachConfig::new(vec![node.address.clone()])
        };
        let (holder, identity) = (LeaseHolder::Workload(build_test_workload()), registry.proxy_identity());
        let _attachment = LeaseAttachment::spawn(
            settings,
            holder,
            identity,
            &client.tasks,
            &client.metrics,
            &client.ready,
        );
        let agent = registry.accept_lease().await;
        agent.send(build_attached_reply(60_000)).await;
        let kind = match is_old {
            true => ReplyKind::Heartbeat(pb::Heartbeat::default()),
            false => ReplyKind::Pod(pb::PodState::default()),
        };
        agent.send(pb::AgentReply { kind: Some(kind) }).await;
        await_with_timeout("a pod state", states.changed()).await.unwrap();
        assert_eq!(states.borrow().unavailable.contains("too old"), is_old);
    }
}
