//! Delivers alerts to webhooks, Alertmanager and mail servers. The caller decides on retries.
//!
//! Errors never quote a URL's path or an HTTP response body, because both can hold credentials.

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

use lettre::message::header::ContentType;
use lettre::message::{Mailbox, MessageBuilder};
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::response::Category;
use lettre::transport::smtp::{self, AsyncSmtpTransportBuilder};
use lettre::{AsyncSmtpTransport, AsyncTransport as _, Tokio1Executor};
use novacron_protocol::metrics::alert::{Alert, ReceiverTarget};
use novacron_protocol::{Millis, Timestamp, UtcTime};
use serde_json::{Value, json};
use standardwebhooks::{
    HEADER_WEBHOOK_ID, HEADER_WEBHOOK_SIGNATURE, HEADER_WEBHOOK_TIMESTAMP, Webhook,
};
use ureq::http::{Request, StatusCode, Uri, header, request};

use crate::outbound::{Outbound, OutboundError};

/// Timeout of a whole SMTP conversation. [`Outbound`] has the same limit for HTTP.
const SMTP_TIMEOUT: Duration = Duration::from_secs(10);
/// Alertmanager resolves a firing alert that is not posted again within this time.
const FIRING_TTL: Millis = Millis(10 * 60 * 1000);
/// Maximum number of alerts in the chat message of a webhook.
const CHAT_ALERTS_MAX: usize = 20;

/// Failure to deliver a notification.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("{0}")]
    InvalidTarget(&'static str),
    #[error("{0:?} is not a mail address")]
    InvalidAddress(String),
    #[error("the receiver's secret {0}")]
    InvalidSecret(&'static str),
    #[error(transparent)]
    Http(#[from] OutboundError),
    #[error("the receiver responded with {0}")]
    Status(StatusCode),
    #[error("cannot compose the mail: {0}")]
    Mail(#[from] lettre::error::Error),
    #[error("cannot use the mail server: {0}")]
    Smtp(#[from] smtp::Error),
    #[error("the mail server did not accept the mail within {} s", SMTP_TIMEOUT.as_secs())]
    SmtpTimeout,
}

impl DeliveryError {
    /// Whether the notification itself was refused, so that a retry is pointless. A wrong URL or
    /// secret is not permanent, because an administrator can correct it.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Status(status) => matches!(status.as_u16(), 400 | 410 | 413 | 415 | 422),
            // Authentication failures have the codes 53x (RFC 4954 section 6).
            Self::Smtp(error) => {
                error.is_permanent()
                    && error.status().is_some_and(|code| code.category != Category::Unspecified3)
            }
            Self::Mail(_) => true,
            _ => false,
        }
    }
}

/// Validates the URL and mail addresses of `target` without connecting to it.
///
/// # Errors
/// If one of them is malformed, or a mail password would cross the network unencrypted.
pub fn check(target: &ReceiverTarget) -> Result<(), DeliveryError> {
    match target {
        ReceiverTarget::Webhook { url: None, .. } => Ok(()),
        ReceiverTarget::Webhook { url: Some(url), .. } | ReceiverTarget::Alertmanager { url } => {
            json_request(url).map(drop)
        }
        ReceiverTarget::Smtp { url, user, from, to } => {
            mail_server(url, user.is_some())?;
            mail_headers("check", from, to).map(drop)
        }
    }
}

/// Makes one attempt, of at most 10 s, to deliver `alerts` to `target`.
///
/// `secret` is the webhook's signing key, Alertmanager's bearer token or the SMTP password. `id`
/// must be the same on a retry, so that the receiver can detect duplicates.
///
/// # Errors
/// If the receiver is misconfigured, unreachable or slow, or refuses the notification.
pub async fn deliver(
    http: &Outbound,
    target: &ReceiverTarget,
    secret: Option<&str>,
    id: &str,
    alerts: &[Alert],
    now: Timestamp,
) -> Result<(), DeliveryError> {
    match target {
        ReceiverTarget::Webhook { url, .. } => {
            let body = json!({ "text": chat_text(alerts), "alerts": alerts });
            post_webhook(http, url.as_deref().unwrap_or_default(), secret, id, &body, now).await
        }
        ReceiverTarget::Alertmanager { url } => {
            let mut request =
                json_request(&format!("{}/api/v2/alerts", url.trim_end_matches('/')))?;
            if let Some(token) = secret {
                request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
            }
            let body: Value = alerts.iter().map(|alert| postable_alert(alert, now)).collect();
            post(http, request, body.to_string()).await
        }
        ReceiverTarget::Smtp { url, user, from, to } => {
            let mut server = mail_server(url, user.is_some())?;
            if let Some(user) = user {
                let password = secret.ok_or(DeliveryError::InvalidSecret("is missing"))?;
                server = server.credentials(Credentials::new(user.clone(), password.to_owned()));
            }
            let mail = mail_headers(id, from, to)?
                .date(UNIX_EPOCH + Duration::from_millis(now.0))
                .subject(subject(alerts))
                .body(alerts.iter().map(describe).collect::<Vec<_>>().join("\n\n"))?;
            let server = server.build::<Tokio1Executor>();
            let sent = tokio::time::timeout(SMTP_TIMEOUT, server.send(mail)).await;
            sent.map_err(|_| DeliveryError::SmtpTimeout)??;
            Ok(())
        }
    }
}

/// Posts `body` with the headers of Standard Webhooks, and signs it if there is a `secret`.
pub(crate) async fn post_webhook(
    http: &Outbound,
    url: &str,
    secret: Option<&str>,
    id: &str,
    body: &Value,
    now: Timestamp,
) -> Result<(), DeliveryError> {
    let (body, now_s) = (body.to_string(), i64::try_from(now.0 / 1000).unwrap_or(i64::MAX));
    let mut request =
        json_request(url)?.header(HEADER_WEBHOOK_ID, id).header(HEADER_WEBHOOK_TIMESTAMP, now_s);
    if let Some(secret) = secret {
        request = request.header(HEADER_WEBHOOK_SIGNATURE, sign(secret, id, now_s, &body)?);
    }
    post(http, request, body).await
}

fn json_request(url: &str) -> Result<request::Builder, DeliveryError> {
    let uri = url.parse::<Uri>().ok();
    let uri = uri
        .filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")))
        .ok_or(DeliveryError::InvalidTarget("the URL must be a valid http or https URL"))?;
    Ok(Request::post(uri).header(header::CONTENT_TYPE, "application/json"))
}

async fn post(
    http: &Outbound,
    request: request::Builder,
    body: String,
) -> Result<(), DeliveryError> {
    let request = request
        .body(body.into_bytes())
        .map_err(|_| DeliveryError::InvalidSecret("must be one line of text"))?;
    let status = http.send(request).await?.status();
    if status.is_success() { Ok(()) } else { Err(DeliveryError::Status(status)) }
}

/// Computes a Standard Webhooks signature. A secret without the prefix `whsec_` is the raw key.
fn sign(secret: &str, id: &str, now_s: i64, body: &str) -> Result<String, DeliveryError> {
    let key = match secret {
        "" | "whsec_" => return Err(DeliveryError::InvalidSecret("is empty")),
        encoded if encoded.starts_with("whsec_") => Webhook::new(encoded),
        raw => Webhook::from_bytes(raw.as_bytes().to_vec()),
    };
    key.and_then(|key| key.sign(id, now_s, body.as_bytes()))
        .map_err(|_| DeliveryError::InvalidSecret("must be base64 after whsec_"))
}

/// Converts an alert to the `postableAlert` of Alertmanager's API v2.
fn postable_alert(alert: &Alert, now: Timestamp) -> Value {
    // Alertmanager refuses an alert that ends before it starts, as it can after a leader change if
    // the members' clocks differ.
    let ends_at = alert.ended_at.map_or(now + FIRING_TTL, |at| at.0).max(alert.started_at.0);
    json!({
        "labels": alert.all_labels(),
        "annotations": { "summary": alert.summary },
        "startsAt": alert.started_at,
        "endsAt": UtcTime(ends_at),
    })
}

fn mail_server(url: &str, logs_in: bool) -> Result<AsyncSmtpTransportBuilder, DeliveryError> {
    let uri = url.parse::<Uri>().ok().filter(|_| !url.contains('@')).ok_or(
        DeliveryError::InvalidTarget("the URL must be an smtp or smtps URL without credentials"),
    )?;
    let host = uri.host().unwrap_or_default();
    let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let is_encrypted = uri.scheme_str() == Some("smtps") || uri.query() == Some("tls=required");
    if logs_in && !is_local && !is_encrypted {
        return Err(DeliveryError::InvalidTarget(
            "a mail password needs TLS; use smtps://HOST or smtp://HOST?tls=required",
        ));
    }
    Ok(AsyncSmtpTransport::<Tokio1Executor>::from_url(url)?)
}

fn mail_headers(id: &str, from: &str, to: &[String]) -> Result<MessageBuilder, DeliveryError> {
    let mailbox = |text: &str| {
        let parsed = text.parse::<Mailbox>().ok().filter(|_| !text.contains(char::is_control));
        parsed.ok_or_else(|| DeliveryError::InvalidAddress(text.to_owned()))
    };
    let from = mailbox(from)?;
    let headers = MessageBuilder::new()
        .message_id(Some(format!("<{id}@{}>", from.email.domain())))
        .header(ContentType::TEXT_PLAIN)
        .from(from);
    to.iter().try_fold(headers, |headers, to| Ok(headers.to(mailbox(to)?)))
}

fn subject(alerts: &[Alert]) -> String {
    if let [alert] = alerts {
        return format!("NovaCron: {}", title(alert));
    }
    let firing = alerts.iter().filter(|alert| alert.ended_at.is_none()).count();
    format!("NovaCron alerts: {firing} firing, {} resolved", alerts.len() - firing)
}

fn title(alert: &Alert) -> String {
    match alert.ended_at {
        None => format!("[{}] {}", alert.severity, alert.rule),
        Some(_) => format!("[resolved] {}", alert.rule),
    }
}

fn describe(alert: &Alert) -> String {
    let mut details: Vec<_> = alert.labels.iter().map(|(key, it)| format!("{key}={it}")).collect();
    details.push(format!("since {}", alert.started_at));
    format!("{}: {} ({})", title(alert), alert.summary, details.join(", "))
}

/// Formats alerts for Slack. Its control characters are escaped, so that a label cannot mention a
/// channel or disguise a link.
fn chat_text(alerts: &[Alert]) -> String {
    let mut lines: Vec<_> = alerts.iter().take(CHAT_ALERTS_MAX).map(describe).collect();
    if alerts.len() > CHAT_ALERTS_MAX {
        lines.push(format!("and {} more", alerts.len() - CHAT_ALERTS_MAX));
    }
    lines.join("\n").replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
