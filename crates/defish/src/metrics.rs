//! `/metrics`, in the text format of Prometheus.

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use wire::listen::{Port, exposition};

use crate::health::{Health, StoreHealth, UNWRITABLE};
use crate::node::Node;

/// All metrics of this node and its port.
pub async fn answer(node: &Node, port: &Port) -> Response {
    let health = match Health::query_stale(&node.index).await {
        Ok(health) => health.metrics(),
        Err(error) => return (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response(),
    };
    let connections = exposition("defish", &[port]);
    let waits = upload_waits(node).await;
    (health + &waits + &config::build_info("defish") + &connections).into_response()
}

/// For how long uploads have waited, by the addresses of the stores. With these times an operator finds a slow disk or link.
async fn upload_waits(node: &Node) -> String {
    let stores = node.index.stores().await.unwrap_or_default();
    let name = "defish_upload_wait_seconds_total";
    let mut text = format!("# HELP {name} Time that uploads have waited.\n# TYPE {name} counter\n");
    // A store that is leaving takes no uploads, and another one may have its address.
    for store in stores.iter().filter(|it| !it.leaving) {
        let seconds = node.upload_wait(store.id).as_secs_f64();
        text += &format!("{name}{{store={:?}}} {seconds}\n", store.address);
    }
    text
}

impl Health {
    /// Formats the health of the file store as gauges in Prometheus' text format. A *store* is a node's folder of file bytes.
    pub fn metrics(&self) -> String {
        let (short, begins) = (self.copies_short, self.repair_begins_s);
        // A store that was drained on purpose (`has_left`) is not counted.
        let stores = self.stores.iter().filter(|it| !it.has_left());
        let away = stores.clone().filter(|it| it.is_away);
        let is_used = |it: &&StoreHealth| it.copies > 0 || it.stays_and_answers();
        let fullest = self
            .stores
            .iter()
            .filter(is_used)
            .map(|it| it.disk_percent)
            .max();
        // `look` has the warnings for the operator.
        let advice = self.look.len() as u64;
        let refused = u64::from(self.warns(UNWRITABLE));
        // Name, help text and value of each gauge.
        let gauges = [
            ("files", "Files", self.files),
            ("bytes", "All files together", self.bytes),
            ("copies_short", "Copies missing or away", short),
            ("repair_begins_seconds", "Until they are replaced", begins),
            ("damaged_parts", "Without a good copy", self.damaged_parts),
            ("stores", "Nodes with files", stores.count() as u64),
            ("stores_away", "Those that are away", away.count() as u64),
            ("disk_percent", "The fullest disk", fullest.unwrap_or(0)),
            ("uploads_refused", "1 if too few nodes take files", refused),
            ("look", "What defish status tells a person to do", advice),
        ];
        // It is left out while a person must help.
        let whole = self
            .whole_in_s
            .map(|it| ("whole_seconds", "Until no copy is short", it));
        let lines = gauges.into_iter().chain(whole).map(|(name, help, value)| {
            format!(
                "# HELP defish_{name} {help}.\n# TYPE defish_{name} gauge\ndefish_{name} {value}\n"
            )
        });
        lines.collect()
    }
}
