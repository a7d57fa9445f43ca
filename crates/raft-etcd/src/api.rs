//! The entry of all requests: finds the call and its user, and passes the request to gRPC or JSON.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use raft_protocol::UserId;
use tower_service::Service;

use crate::call_limits::limit_call;
use crate::service::Etcd;
use crate::{grpc, json};

/// etcd's API over HTTP: gRPC, JSON, `/version` and `/health`.
#[derive(Debug)]
pub struct Api {
    /// The service with the rights of a client that has not logged in.
    anonymous: Arc<Etcd>,
    json: Router,
}

impl Api {
    /// Creates the API of a service.
    #[must_use]
    pub fn new(etcd: &Etcd) -> Self {
        let anonymous = Arc::new(etcd.as_user(UserId::ANONYMOUS));
        Self { json: json::routes().with_state(Arc::clone(&anonymous)), anonymous }
    }

    /// Returns `true` if a path belongs to the API.
    #[must_use]
    pub fn serves(path: &str) -> bool {
        Self::is_grpc(path)
            || json::call_of(path).is_some()
            || ["/version", "/health"].contains(&path)
    }

    /// Returns `true` if a path is that of a gRPC call, known or not.
    #[must_use]
    pub fn is_grpc(path: &str) -> bool {
        grpc::call_of(path).is_some()
    }

    /// Answers a request for a path of the API.
    pub async fn answer(&self, request: Request) -> Response {
        let uri = request.uri().clone();
        let Some(call) = grpc::call_of(uri.path()) else {
            return Box::pin(self.answer_json(request)).await;
        };
        // A web page of another site can send other types without permission.
        let kind = request.headers().get(header::CONTENT_TYPE);
        if !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
            return StatusCode::UNSUPPORTED_MEDIA_TYPE.into_response();
        }
        if request.method() != Method::POST {
            return StatusCode::METHOD_NOT_ALLOWED.into_response();
        }
        let (head, body) = request.into_parts();
        match self.anonymous.find_user(call, &head.headers, &head.extensions).await {
            Ok(user) => {
                let etcd = self.for_user(user);
                limit_call(&etcd, &head.headers, body, |body| grpc::answer(&etcd, call, body)).await
            }
            Err(status) => grpc::refuse_call(body, &status).await,
        }
    }

    async fn answer_json(&self, request: Request) -> Response {
        let (mut head, body) = request.into_parts();
        // The other requests ask for the version and the health.
        if let Some(call) = json::call_of(head.uri.path()).filter(|_| head.method == Method::POST) {
            match self.anonymous.find_user(call, &head.headers, &head.extensions).await {
                Ok(user) => drop(head.extensions.insert(self.for_user(user))),
                Err(status) => {
                    grpc::discard_request(body).await;
                    return json::answer(Err(status));
                }
            }
        }
        let Ok(response) = self.json.clone().call(Request::from_parts(head, body)).await;
        response
    }

    /// Returns the service with the rights of a user.
    fn for_user(&self, user: UserId) -> Arc<Etcd> {
        match user {
            UserId::ANONYMOUS => Arc::clone(&self.anonymous),
            user => Arc::new(self.anonymous.as_user(user)),
        }
    }
}
