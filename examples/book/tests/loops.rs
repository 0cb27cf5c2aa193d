//! One module for each example, with the code that the book leaves to the reader.
#![expect(
    dead_code,
    unreachable_pub,
    reason = "an example can show more than its loop"
)]

mod getting_started {
    use crate::faults::{REPLICAS, run as simulate, with_writes};

    example!("getting-started-run");

    #[test]
    fn every_node_receives_orders() {
        simulate(REPLICAS, async |network| {
            let orders = Orders::writer(network).await?;
            let write = async |number: u64| orders.append(number.to_string()).await;
            with_writes(async { Ok(run(network, None).await?) }, write).await
        });
    }
}

mod jobs {
    use crate::faults::{run, with_writes};

    example!("jobs-show");
    example!("jobs-work");

    #[test]
    fn workers_finish_jobs() {
        run(1, async |network| {
            let jobs = open(network).await?;
            let name = String::new;
            let write = async |_| {
                jobs.append(Job {
                    name: name(),
                    seconds: 1,
                })
                .await
            };
            with_writes(work(network, |_| ()), write).await
        });
    }

    #[test]
    fn progress_is_shown() {
        run(1, async |network| {
            let jobs = open(network).await?;
            let name = String::new;
            let write = async |_| {
                jobs.append(Job {
                    name: name(),
                    seconds: 1,
                })
                .await
            };
            with_writes(show(network), write).await
        });
    }
}

mod calls {
    use crate::faults::{REPLICAS, pause, run};

    example!("calls-resize_all");

    #[test]
    fn all_calls_end() {
        run(REPLICAS, async |network| {
            let _handler = Resize::handler(network).serve(async |photo, _| Ok(photo))?;
            loop {
                resize_all(network, vec![String::new(); 4]).await;
                pause().await;
            }
        });
    }
}

mod streamed_calls {
    use futures_util::{StreamExt, stream};

    use crate::faults::{REPLICAS, pause, progress, run};

    example!("calls-download");

    const FILE: &[u8] = b"one byte per second";

    #[test]
    fn downloads_are_complete() {
        run(REPLICAS, async |network| {
            let functions = network.functions();
            let handler = functions.handler::<u64, Raw, Never>("fetch");
            let _handler = handler.serve_many(|offset, _| {
                stream::iter(&FILE[offset as usize..]).then(|byte| async move {
                    pause().await;
                    Ok(Raw::from(vec![*byte]))
                })
            })?;
            let fetch = functions.caller("fetch").build();
            loop {
                match download(&fetch).await {
                    Ok(file) => {
                        assert_eq!(file, FILE);
                        progress();
                    }
                    Err(_) => pause().await,
                }
            }
        });
    }
}

mod clients {
    use crate::faults::{REPLICAS, pause, run, with_writes};

    example!("clients-follow");

    #[test]
    fn a_client_follows_changes() {
        run(REPLICAS, async |network| {
            let builder = || Map::<String, String>::builder(network, "settings");
            let writer = builder().online_writer().await?;
            let client = loop {
                match builder().client().await {
                    Ok(client) => break client,
                    Err(_) => pause().await,
                }
            };
            let write = async |number: u64| writer.insert("db/a".into(), number.to_string()).await;
            with_writes(async { Ok(follow(&client).await?) }, write).await
        });
    }
}

mod collections {
    use crate::faults::{REPLICAS, run, with_writes};

    example!("collections-follow");

    #[test]
    fn a_reader_follows_changes() {
        run(REPLICAS, async |network| {
            let builder = || smalti::collections::Map::builder(network, "settings");
            let writer = builder().writer().await?;
            let reader = builder().reader().await?;
            let write = async |it: u64| writer.insert("a".to_owned(), it.to_string()).await;
            let example = async {
                follow(&reader).await;
                Ok(())
            };
            with_writes(example, write).await
        });
    }
}

mod discovery {
    use crate::faults::{REPLICAS, run, with_writes};

    example!("discovery-watch");

    #[test]
    fn changes_of_peers_are_reported() {
        run(REPLICAS, async |network| {
            let write = async |number: u64| match number % 2 {
                0 => network.discovery().add_tags("even").unwrap(),
                _ => network.discovery().remove_tags("even"),
            };
            let example = async {
                watch(network).await;
                Ok(())
            };
            with_writes(example, write).await
        });
    }
}

mod errors {
    use crate::faults::{REPLICAS, progress, run};

    example!("errors-append");

    #[test]
    fn only_an_unknown_outcome_ends_the_retries() {
        run(REPLICAS, async |network| {
            let log = smalti::collections::Vec::builder(network, "log")
                .writer()
                .await?;
            loop {
                match append(network, &log, 1).await {
                    Ok(()) => progress(),
                    Err(error) => assert!(error.may_have_applied(), "{error}"),
                }
                crate::faults::pause().await;
            }
        });
    }
}

mod controller {
    use crate::faults::{run, with_writes};

    example!("etcd-control");

    #[test]
    fn the_leader_reconciles_the_statuses() {
        run(1, async |network| {
            let apps = Apps::writer(network).await?;
            let write = async |number: u64| {
                // A failed condition advances the version without a change.
                let _ = apps.compare_exchange("absent".into(), Some(0), None).await;
                apps.insert(format!("spec/{}", number % 3), number).await
            };
            with_writes(async { Ok(control(network).await?) }, write).await
        });
    }
}

mod leader_task {
    use smalti::groups::{ApplyContext, Serialized};

    use crate::faults::run;

    example!("state-machines-count_seconds");

    #[derive(serde::Serialize, serde::Deserialize)]
    enum Command {
        Add(u64),
    }

    struct Counter(u64);

    impl StateMachine for Counter {
        type Command = Command;
        type Output = u64;
        type Query = ();
        type QueryResult = ();
        type Snapshot = Serialized<u64>;

        fn signature(&self) -> smalti::UniqueId {
            unique_id!("seconds")
        }
        fn apply(&mut self, Command::Add(seconds): Command, _: ApplyContext) -> u64 {
            self.0 += seconds;
            self.0
        }
        fn query(&self, (): ()) {}
        fn snapshot(&self) -> Serialized<u64> {
            Serialized(self.0)
        }
        fn restore(&mut self, Serialized(seconds): Serialized<u64>) {
            self.0 = seconds;
        }
    }

    #[test]
    fn a_leader_proposes() {
        run(1, async |network| {
            let group = network.groups().with_key(GroupKey::named("leader"));
            let group = group.with_state_machine(Counter(0)).join().await?;
            Ok(count_seconds(&group).await?)
        });
    }
}

mod waiting {
    use crate::faults::{run, with_writes};

    example!("errors-report_leadership");

    #[test]
    fn changes_of_the_leader_are_reported() {
        run(1, async |network| {
            let group = network
                .groups()
                .with_key(smalti::GroupKey::named("leader"))
                .join()
                .await?;
            let transfer = async |number: u64| {
                if number.is_multiple_of(10) && group.is_leader() {
                    let _ = group.transfer_leadership(None).await;
                }
            };
            with_writes(async { Ok(report_leadership(&group).await?) }, transfer).await
        });
    }
}

mod history {
    use serde::{Deserialize, Serialize};
    use smalti::Network;

    use crate::faults::{REPLICAS, run, with_writes};

    example!("history-show");

    #[test]
    fn a_view_follows_its_producers() {
        run(REPLICAS, async |network| {
            let orders = sell(network)?;
            let write = async |price| orders.send(Order { price, amount: 1 }).await;
            with_writes(
                async { Ok(show(network).await.map_err(|it| it.to_string())?) },
                write,
            )
            .await
        });
    }
}

mod streams {
    use crate::faults::{REPLICAS, progress, run, with_writes};

    example!("streams-log_gaps");

    #[test]
    fn a_consumer_with_a_gap_logger_receives_messages() {
        run(REPLICAS, async |network| {
            let producer = network.streams().produce();
            let mut consumer = network.streams().consume();
            log_gaps(&consumer);
            let receive = async {
                while consumer.recv().await.is_some() {
                    progress();
                }
                Ok(())
            };
            with_writes(receive, async |number: u64| producer.send(number).await).await
        });
    }
}

mod election {
    use crate::faults::{pause, progress, run};

    example!("leases-lead");

    async fn write_next_invoice(_token: u64) {
        pause().await;
        progress();
    }

    #[test]
    fn a_leader_works() {
        run(1, async |network| Ok(lead(network).await?));
    }
}

mod presence {
    use crate::faults::{REPLICAS, progress, run, with_writes};

    example!("leases-register");

    #[test]
    fn every_node_is_registered() {
        run(REPLICAS, async |network| {
            let servers = Leases::<PeerId, u32>::builder(network, "servers")
                .writer()
                .await?;
            let look_up = async |_| servers.get(&network.local().id()).inspect(|_| progress());
            with_writes(async { Ok(register(network, 1).await?) }, look_up).await
        });
    }
}

mod upgrades {
    use smalti_sim::{Phase, wait_for_phase};

    use crate::faults::{REPLICAS, pause, progress, run};

    example!("upgrades-stop_in_turn");

    async fn wait_for_new_version() {
        wait_for_phase(Phase::Check).await;
    }

    #[test]
    fn a_node_gets_its_turn() {
        run(1, async |network| {
            stop_in_turn(network, REPLICAS).await?;
            loop {
                progress();
                pause().await;
            }
        });
    }
}

mod log_consumer {
    use crate::faults::{REPLICAS, durable, run, with_writes};

    example!("logs-follow");

    #[test]
    fn every_consumer_receives_messages() {
        run(REPLICAS, async |network| {
            let log = Log::builder(network, "audit")
                .with_config(durable())
                .writer()
                .await?;
            let write = async |number: u64| log.append(number.to_string()).await;
            with_writes(async { Ok(follow(network).await?) }, write).await
        });
    }
}

mod log_worker {
    use crate::faults::{durable, progress, run, with_writes};

    example!("consumer-groups-work");

    mod concurrent {
        use super::send_mail;
        use crate::faults::{durable, run, with_writes};

        example!("consumer-groups-run_worker");

        #[test]
        fn several_workers_of_each_node_send_mails() {
            run(1, async |network| {
                let builder = Log::builder(network, "mails").with_config(durable());
                let log = builder.writer().await?;
                let write = async |number: u64| log.append(number.to_string()).await;
                with_writes(async { Ok(work_concurrently(&log).await?) }, write).await
            });
        }
    }

    async fn send_mail(mail: &str) -> std::io::Result<()> {
        tokio::task::yield_now().await;
        progress();
        match mail.chars().last() {
            Some('3') => Err(ErrorKind::InvalidInput.into()),
            Some('7') => Err(ErrorKind::TimedOut.into()),
            _ => Ok(()),
        }
    }

    #[test]
    fn workers_send_mails() {
        run(1, async |network| {
            let log = Log::builder(network, "mails")
                .with_config(durable())
                .writer()
                .await?;
            let write = async |number: u64| log.append(number.to_string()).await;
            with_writes(async { Ok(work(&log).await?) }, write).await
        });
    }
}

mod outputs {
    use crate::faults::{REPLICAS, run, with_writes};

    example!("state-machines-follow");

    #[test]
    fn every_consumer_receives_events() {
        run(REPLICAS, async |network| {
            let write = super::outbox::emitter(network, "counter").await?;
            with_writes(async { Ok(follow(network).await?) }, write).await
        });
    }
}

mod transform {
    use crate::faults::{durable, progress, repeat, run, with_writes};

    example!("pipelines-shout");

    #[test]
    fn the_output_grows() {
        run(1, async |network| {
            let open = |name| {
                Log::<String>::builder(network, name)
                    .with_config(durable())
                    .writer()
            };
            let input = open("input").await?;
            let output = open("output").await?;
            let write = async |number: u64| {
                let before = output.stats().offsets.end;
                let _ = input.append(number.to_string()).await;
                crate::faults::pause().await;
                if output.stats().offsets.end > before {
                    progress();
                }
            };
            with_writes(repeat(async || shout(&input, &output).await), write).await
        });
    }
}

mod ledger {
    use futures_util::future::try_join;
    use smalti::Network;
    use smalti::collections::Map;
    use smalti_sim::{AppResult, Simulation, check};

    use crate::faults::{durable, pause, progress, run, with_writes};

    example!("pipelines-work");

    async fn open(network: &Network) -> Result<(Log<Payment>, MapWriter<String, i64>), Error> {
        let log = Log::builder(network, "payments").with_config(durable());
        let map = Map::builder(network, "ledger").with_config(durable());
        try_join(log.online_writer(), map.online_writer()).await
    }

    /// Appends a payment whose amount is one hexadecimal digit of the balance.
    async fn pay(log: &Log<Payment>, id: u64, account: &str) -> Result<u64, Error> {
        let payment = Payment {
            id,
            account: account.to_owned(),
            cents: 1 << (id % 8 * 4),
        };
        Ok(log.with_key(account).append(payment).await?)
    }

    async fn repeat_in_every_way(network: Network) -> AppResult {
        let (log, ledger) = open(&network).await?;
        let drain = async || {
            let drained = async {
                while log.consumer_group_status("ledger").await?.lag > 0 {
                    pause().await;
                }
                Ok(())
            };
            smalti::select! {
                result = work(&log, &ledger) => result,
                result = drained => result,
            }
        };
        ledger.insert("account/ann".to_owned(), 0).await?;

        // Two attempts race, and the worker fails before its acknowledgement.
        pay(&log, 0, "ann").await?;
        let mut worker = log.consumer_group("ledger").join().await?;
        let delivery = worker.recv().await?;
        let attempt = || book(&ledger, &delivery.message);
        assert_eq!(try_join(attempt(), attempt()).await?, (true, true));
        drop((delivery, worker));
        pay(&log, 1, "ann").await?;
        pay(&log, 2, "bob").await?;
        drain().await?;

        // The dead letter follows a later message of its key.
        ledger.insert("account/bob".to_owned(), 0).await?;
        pay(&log, 3, "bob").await?;
        drain().await?;
        assert_eq!(log.requeue_dead_letters("ledger", ..).await?, 1);
        drain().await?;
        log.move_consumer_group("ledger", 0).await?;
        drain().await?;

        let balances = ["account/ann", "account/bob"].map(|it| ledger.get(it));
        assert_eq!(balances, [Some(0x11), Some(0x1100)]);
        Ok(())
    }

    #[test]
    fn retries_requeues_and_moves_book_each_payment_once() {
        check(1, |seed| {
            let simulation = Simulation::new(seed);
            simulation.host_with("node", |it| it.with_data_dir("data"), repeat_in_every_way)
        });
    }

    #[test]
    fn the_balance_is_the_sum_of_the_booked_payments() {
        run(1, async |network| {
            let (log, ledger) = open(network).await?;
            let booked = || ledger.range("booked/".to_owned()..).map(|(_, cents)| cents);
            let write = async |number: u64| {
                let account = "account/ann".to_owned();
                let _ = ledger.compare_exchange(account, None, Some(0)).await;
                let before = booked().count();
                // The nodes append the same ids, so many messages are duplicates.
                let id = before as u64 + number % 2;
                let _ = pay(&log, id, "ann").await;
                pause().await;
                assert_eq!(
                    ledger.get("account/ann").unwrap_or(0),
                    booked().sum::<i64>()
                );
                if booked().count() > before {
                    progress();
                }
            };
            with_writes(async { Ok(work(&log, &ledger).await?) }, write).await
        });
    }
}

mod outbox {
    use smalti::groups::Storage;

    use crate::faults::{REPLICAS, pause, progress, run, with_writes};

    example!("state-machines-relay");

    #[test]
    fn every_relay_sends_mails() {
        run(REPLICAS, async |network| {
            let group = shop(network)
                .with_storage(Storage::Durable)
                .serve_queries()
                .join()
                .await?;
            let relays = async {
                let send = async |_, _| -> Result {
                    progress();
                    Ok(())
                };
                while relay(network, send).await.is_err() {
                    pause().await;
                }
                Ok(())
            };
            with_writes(relays, async |_| {
                group.execute(Command::Order(String::new())).await
            })
            .await
        });
    }

    /// Opens a group whose outputs are strings.
    pub(super) async fn emitter(
        network: &Network,
        name: &'static str,
    ) -> Result<impl AsyncFn(u64) + use<>> {
        let group = network.groups().with_key(GroupKey::named(name));
        let group = group
            .with_state_machine(Shop::default())
            .with_storage(Storage::Durable);
        let group = group.join().await?;
        Ok(async move |_| drop(group.execute(Command::Order(String::new())).await))
    }
}

mod export {
    use std::cell::RefCell;

    use crate::faults::{REPLICAS, progress, run, with_writes};

    example!("pipelines-export");

    impl Database for RefCell<Checkpoint> {
        async fn checkpoint(&self) -> Result<Checkpoint> {
            let stored = self.borrow();
            Ok(Checkpoint {
                position: stored.position.clone(),
                next_offset: stored.next_offset,
            })
        }

        async fn commit(&self, offset: u64, _row: String, checkpoint: Checkpoint) -> Result {
            assert_eq!(self.replace(checkpoint).next_offset, offset);
            progress();
            Ok(())
        }
    }

    #[test]
    fn every_row_is_exported_once() {
        run(REPLICAS, async |network| {
            let database = RefCell::default();
            let export = async {
                Ok(export(network, &database)
                    .await
                    .map_err(|it| it.to_string())?)
            };
            with_writes(export, super::outbox::emitter(network, "ledger").await?).await
        });
    }
}
