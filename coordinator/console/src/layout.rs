//! The frame around every page: navigation, the cluster's state, and the control for live refresh.

use maud::{DOCTYPE, Html, html};

use crate::health::Health;
use crate::poller::ClusterView;
use crate::widgets::{Tone, icon, notice};

/// An entry of the navigation.
#[derive(PartialEq, Eq)]
pub(crate) struct Section {
    title: &'static str,
    path: &'static str,
    icon: &'static str,
    refresh_interval_ms: u32,
}

pub(crate) const OVERVIEW: Section = Section {
    title: "Overview",
    path: "/",
    icon: "M1.5 8h2.8l2-5 3.4 10 2-5h2.8",
    refresh_interval_ms: 1000,
};
pub(crate) const TRANSACTIONS: Section = Section {
    title: "Transactions",
    path: "/transactions",
    icon: "M2.5 5h11M11 2.5 13.5 5 11 7.5M13.5 11h-11M5 8.5 2.5 11 5 13.5",
    refresh_interval_ms: 2000,
};
pub(crate) const LOCKS: Section = Section {
    title: "Locks",
    path: "/locks",
    icon: "M4 7h8a1 1 0 0 1 1 1v5a1 1 0 0 1-1 1H4a1 1 0 0 1-1-1V8a1 1 0 0 1 1-1M5.2 7V4.8a2.8 2.8 0 0 1 5.6 0V7",
    refresh_interval_ms: 2000,
};
pub(crate) const OUTBOXES: Section = Section {
    title: "Outboxes",
    path: "/outboxes",
    icon: "M3 3.5h10a1 1 0 0 1 1 1v7a1 1 0 0 1-1 1H3a1 1 0 0 1-1-1v-7a1 1 0 0 1 1-1M2.5 4.5 8 8.8l5.5-4.3",
    // Each refresh counts the messages in the services' databases.
    refresh_interval_ms: 5000,
};
pub(crate) const AUDIT: Section = Section {
    title: "Audit log",
    path: "/audit",
    icon: "M4 2h8a1 1 0 0 1 1 1v10a1 1 0 0 1-1 1H4a1 1 0 0 1-1-1V3a1 1 0 0 1 1-1M5.8 5.5h4.4M5.8 8h4.4M5.8 10.5h2.4",
    refresh_interval_ms: 2000,
};

impl Section {
    /// Renders the section's main page.
    pub(crate) fn page(&self, cluster: &ClusterView, description: &str, body: &Html) -> Html {
        let content = html! { header { h1 { (self.title) } p { (description) } } (body) };
        self.document(cluster, self.title, &content)
    }

    /// Renders any page of the section. The script refreshes the elements `#cluster` and `#main`.
    pub(crate) fn document(&self, cluster: &ClusterView, title: &str, content: &Html) -> Html {
        let health = Health::of(cluster);
        let offline = html! { p { "The console is not responding, so this page may be out of date." } };
        html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (title) " · Synod" }
                    link rel="icon" href="/icon.svg";
                    link rel="stylesheet" href="/console.css";
                    script type="module" src="/console.js" {}
                }
                body {
                    a.skip href="#main" { "Skip to content" }
                    aside.sidebar { div {
                        div.brand { img src="/icon.svg" alt="" width="22" height="22"; "Synod" }
                        nav aria-label="Sections" {
                            @for section in &[OVERVIEW, TRANSACTIONS, LOCKS, OUTBOXES, AUDIT] {
                                a href=(section.path) aria-current=[(section == self).then_some("page")] {
                                    (icon(section.icon)) (section.title)
                                }
                            }
                        }
                        footer {
                            div id="cluster" {
                                span.muted { (cluster.name) }
                                span.toned.(health.tone) { (health.label()) }
                            }
                            button id="live" type="button" hidden title="Pause or resume the refresh"
                                aria-pressed="false" data-state="Live" data-interval-ms=(self.refresh_interval_ms) {
                                "Live"
                            }
                        }
                    } }
                    main id="main" tabindex="-1" { (content) }
                    div id="offline" role="alert" hidden { (notice(Tone::Critical, &offline)) }
                }
            }
        }
    }
}
