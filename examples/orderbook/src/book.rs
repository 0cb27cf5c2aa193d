//! The matching engine, with price-time priority.
//!
//! An order matches the best price on the opposite side. At equal prices, the oldest order wins.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use serde::{Deserialize, Serialize};
use smalti::PeerId;

/// The side of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Side {
    /// Buys at or below the limit price.
    Buy,
    /// Sells at or above the limit price.
    Sell,
}

/// The unique id of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderId {
    /// The node that sent the order.
    pub trader: PeerId,
    /// The trader's sequence number for the order, starting at 0.
    pub number: u64,
}

/// A limit order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The id of the order.
    pub id: OrderId,
    /// Whether the order buys or sells.
    pub side: Side,
    /// The limit price, in USDC.
    pub price: u64,
    /// The quantity to buy or sell, in ETH. An order with a quantity of 0 never matches.
    pub quantity: u64,
}

/// A trade between an incoming order and a resting order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fill {
    /// The id of the resting order.
    pub resting: OrderId,
    /// The traded quantity, at the resting order's limit price.
    pub traded: Lot,
}

/// A quantity at a price.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lot {
    /// The price, in USDC.
    pub price: u64,
    /// The quantity, in ETH.
    pub quantity: u64,
}

impl fmt::Display for Lot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ETH at {} USDC", self.quantity, self.price)
    }
}

/// The best price on each side of the book, with the total quantity at that price.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopOfBook {
    /// The highest bid, if there is a resting buy order.
    pub bid: Option<Lot>,
    /// The lowest ask, if there is a resting sell order.
    pub ask: Option<Lot>,
}

/// The unfilled remainder of an order in the book.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Resting {
    id: OrderId,
    quantity: u64,
}

/// The orders on one side, by price. Each price level is a FIFO queue.
type Levels = BTreeMap<u64, VecDeque<Resting>>;

/// An order book, which holds the resting orders.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Book {
    buys: Levels,
    sells: Levels,
}

impl Book {
    /// Matches `order` against the book and returns the fills. Any remainder rests in the book.
    pub fn submit(&mut self, order: &Order) -> Vec<Fill> {
        let mut left = order.quantity;
        let mut fills = Vec::new();
        while left > 0 {
            let best = match order.side {
                Side::Buy => self.sells.first_entry(),
                Side::Sell => self.buys.last_entry(),
            };
            let accepts = |price: u64| match order.side {
                Side::Buy => price <= order.price,
                Side::Sell => price >= order.price,
            };
            let Some(mut level) = best.filter(|level| accepts(*level.key())) else {
                break;
            };
            let price = *level.key();
            let Some(oldest) = level.get_mut().front_mut() else {
                level.remove();
                continue;
            };
            let quantity = left.min(oldest.quantity);
            left -= quantity;
            oldest.quantity -= quantity;
            fills.push(Fill {
                resting: oldest.id,
                traded: Lot { price, quantity },
            });
            if oldest.quantity == 0 {
                level.get_mut().pop_front();
            }
        }
        if left > 0 {
            let own_side = match order.side {
                Side::Buy => &mut self.buys,
                Side::Sell => &mut self.sells,
            };
            let level = own_side.entry(order.price).or_default();
            level.push_back(Resting {
                id: order.id,
                quantity: left,
            });
        }
        fills
    }

    /// Returns the best bid and the best ask.
    #[must_use]
    pub fn top(&self) -> TopOfBook {
        // A level stays in the book, without orders, until the next order reaches it.
        let lot = |(&price, level): (&u64, &VecDeque<Resting>)| {
            let quantity: u64 = level.iter().map(|resting| resting.quantity).sum();
            (quantity > 0).then_some(Lot { price, quantity })
        };
        TopOfBook {
            bid: self.buys.iter().rev().find_map(lot),
            ask: self.sells.iter().find_map(lot),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A reference implementation that scans all orders for each match.
    #[derive(Default)]
    struct Model(Vec<Order>);

    impl Model {
        fn submit(&mut self, order: &Order) -> Vec<Fill> {
            let mut order = order.clone();
            let mut fills = Vec::new();
            while order.quantity > 0 {
                let matches = |it: &&mut Order| match order.side {
                    Side::Buy => it.side == Side::Sell && it.price <= order.price,
                    Side::Sell => it.side == Side::Buy && it.price >= order.price,
                };
                let candidates = self.0.iter_mut().filter(|it| it.quantity > 0);
                // `min_by_key` returns the first of equal prices, which is the oldest order.
                let best = candidates
                    .filter(matches)
                    .min_by_key(|it| match order.side {
                        Side::Buy => it.price,
                        Side::Sell => u64::MAX - it.price,
                    });
                let Some(best) = best else { break };
                let price = best.price;
                let quantity = best.quantity.min(order.quantity);
                best.quantity -= quantity;
                order.quantity -= quantity;
                fills.push(Fill {
                    resting: best.id,
                    traded: Lot { price, quantity },
                });
            }
            self.0.push(order);
            fills
        }

        fn best(&self, side: Side) -> Option<Lot> {
            let resting = || {
                self.0
                    .iter()
                    .filter(|it| it.side == side && it.quantity > 0)
            };
            let price = match side {
                Side::Buy => resting().map(|it| it.price).max()?,
                Side::Sell => resting().map(|it| it.price).min()?,
            };
            let level = resting().filter(|it| it.price == price);
            let quantity = level.map(|it| it.quantity).sum();
            Some(Lot { price, quantity })
        }
    }

    fn orders() -> impl Strategy<Value = Vec<Order>> {
        let order = (any::<bool>(), 0..6_u64, 0..5_u64);
        prop::collection::vec(order, 0..60).prop_map(|orders| {
            let orders = orders.into_iter().zip(0..);
            let orders = orders.map(|((buys, price, quantity), number)| Order {
                id: OrderId {
                    trader: PeerId::from_bytes([1; 32]),
                    number,
                },
                side: if buys { Side::Buy } else { Side::Sell },
                price,
                quantity,
            });
            orders.collect()
        })
    }

    proptest! {
        #[test]
        fn fills_and_top_match_the_reference_model(orders in orders()) {
            let mut book = Book::default();
            let mut model = Model::default();
            for order in orders {
                prop_assert_eq!(book.submit(&order), model.submit(&order));
                prop_assert_eq!(book.top().bid, model.best(Side::Buy));
                prop_assert_eq!(book.top().ask, model.best(Side::Sell));
            }
        }
    }
}
