//! Watches that begin with the existing objects, also on servers without streaming lists.

use std::collections::VecDeque;

use knarr_api_core::{EventType, Resource, encoded};
use knarr_json_core::Value;
use tracing::debug;

use crate::{Client, ClientError, StreamItem, WatchError, WatchStream};

/// The parameters that request a streaming list.
const STREAMING_LIST: [&str; 2] = ["sendInitialEvents=true", "resourceVersionMatch=NotOlderThan"];
/// The status codes with which servers refuse a streaming list.
const UNSUPPORTED: [u16; 3] = [400, 422, 500];
const PAGE_SIZE: usize = 500;

pub(crate) fn is_requested(query: &str) -> bool {
    query.split('&').any(|parameter| parameter == STREAMING_LIST[0])
}

impl Client {
    /// Opens a streaming list. If the server has none, a LIST and a watch give the same items.
    pub(crate) async fn watch_with_list(
        &self,
        resource: Resource,
        namespace: &str,
        query: &str,
    ) -> Result<WatchStream, ClientError> {
        let refusal = match self.open_watch(resource, namespace, query).await {
            // A server whose etcd is too old responds with 200 and an ERROR event.
            Ok(mut stream) => match stream.next().await {
                Ok(first) => return Ok(stream.preceded_by([first].into())),
                Err(WatchError::Garbled(message)) => message,
                Err(error) => return Err(ClientError::Unknown(error.to_string())),
            },
            Err(ClientError::Refused(status)) if UNSUPPORTED.contains(&status.code) => {
                status.message
            }
            Err(error) => return Err(error),
        };

        debug!(%resource, refusal, "streaming list refused; falling back to LIST");
        let list_parameters =
            query.split('&').filter(|parameter| !STREAMING_LIST.contains(parameter));
        let query = list_parameters.collect::<Vec<_>>().join("&");
        let (items, revision) = self.list_items(resource, namespace, &query).await?;
        let query = format!("{query}&resourceVersion={revision}");
        Ok(self.open_watch(resource, namespace, &query).await?.preceded_by(items))
    }

    /// All pages of a list as the initial items of a watch, and the list's resource version.
    async fn list_items(
        &self,
        resource: Resource,
        namespace: &str,
        query: &str,
    ) -> Result<(VecDeque<StreamItem>, u64), ClientError> {
        let mut items = VecDeque::new();
        let mut token = String::new();

        loop {
            let page_query = format!("{query}&limit={PAGE_SIZE}&continue={}", encoded(&token));
            let mut page = self.list(resource, namespace, &page_query).await?;
            let list_revision = revision_of(&page).ok_or_else(|| {
                ClientError::Unknown(format!("the list of {resource} has no resource version"))
            })?;

            let list_kind = page["kind"].as_str().unwrap_or_default();
            let kind = list_kind.strip_suffix("List").unwrap_or(list_kind).to_owned();
            let objects = page["items"].as_array_mut().into_iter().flatten();
            for object in objects.filter(|object| object.is_object()) {
                // Lists omit the type of built-in objects, and watches do not.
                object["kind"] = kind.as_str().into();
                object["apiVersion"] = resource.api_version.into();
                let revision = revision_of(object).unwrap_or(list_revision);
                let object = object.to_string().into();
                items.push_back(StreamItem::Event { event: EventType::Added, object, revision });
            }

            page["metadata"]["continue"].as_str().unwrap_or_default().clone_into(&mut token);
            if token.is_empty() {
                items
                    .push_back(StreamItem::Bookmark { revision: list_revision, initial_end: true });
                return Ok((items, list_revision));
            }
        }
    }
}

fn revision_of(object: &Value) -> Option<u64> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}
