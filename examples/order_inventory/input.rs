//! Parses the two CSV input files: orders (`order_id,customer,sku,quantity`) and stock (`sku,quantity`). A
//! file with an invalid line is rejected before anything starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use synod::BoxError;

/// Bundled input files, embedded so that the example runs from any directory.
const BUNDLED_ORDERS: &[u8] = include_bytes!("orders.csv");
const BUNDLED_STOCK: &[u8] = include_bytes!("stock.csv");

/// One line of the orders file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Order {
    #[serde(rename = "order_id")]
    pub(crate) id: String,
    pub(crate) customer: String,
    pub(crate) sku: String,
    pub(crate) quantity: u32,
}

/// Initial quantity of each SKU.
pub(crate) type Stock = BTreeMap<String, u64>;

/// Parsed and validated contents of both input files.
#[derive(Debug)]
pub(crate) struct ShopInput {
    pub(crate) orders: Vec<Order>,
    pub(crate) stock: Stock,
}

/// Reads and validates both files. `None` selects the bundled file.
pub(crate) fn read(orders: Option<&Path>, stock: Option<&Path>) -> Result<ShopInput, BoxError> {
    let stocked: Vec<(String, u64)> = rows(stock, BUNDLED_STOCK)?;
    let sku_count = stocked.len();
    let stock: Stock = stocked.into_iter().collect();
    if stock.len() < sku_count {
        return Err("the stock file lists a SKU twice; merge the lines".into());
    }
    let orders: Vec<Order> = rows(orders, BUNDLED_ORDERS)?;
    let mut ids = BTreeSet::new();
    for Order {
        id, sku, quantity, ..
    } in &orders
    {
        if !ids.insert(id) {
            return Err(format!("duplicate order id `{id}`").into());
        }
        if !stock.contains_key(sku) {
            return Err(format!("order `{id}`: unknown SKU `{sku}`").into());
        }
        if *quantity == 0 {
            return Err(format!("order `{id}`: quantity must be at least 1").into());
        }
    }
    Ok(ShopInput { orders, stock })
}

fn rows<T: DeserializeOwned>(path: Option<&Path>, bundled: &[u8]) -> Result<Vec<T>, BoxError> {
    let file = path.map_or_else(|| Ok(bundled.to_vec()), std::fs::read);
    let name = path.unwrap_or(Path::new("bundled file")).display();
    let file = file.map_err(|error| format!("{name}: {error}"))?;
    let mut reader = csv::ReaderBuilder::new().trim(csv::Trim::All).from_reader(&*file);
    let rows: Result<_, _> = reader.deserialize().collect();
    Ok(rows.map_err(|error| format!("{name}: {error}"))?)
}
