//! Leader election.

use super::{bounded, shut_down, three};

#[tokio::test]
async fn is_elected() {
    let members = bounded(three()).await;
    for (network, group) in &members {
        bounded(group.when().online()).await.unwrap();
        let leader = group
            .leader()
            .expect("a member that is online knows its leader");
        assert_eq!(group.is_leader(), leader == network.local().id());
        assert!(
            members
                .iter()
                .any(|(network, _)| network.local().id() == leader)
        );
    }
    shut_down(members).await;
}
