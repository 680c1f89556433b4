//! The calls of `verdict point`. They take and return the messages of the service `Points`.

use verdict_proto::v1::{self, points_client::PointsClient};

use super::{CallError, Verdict};

#[doc(hidden)]
impl Verdict {
    pub async fn pause_commits(&self, request: v1::PauseCommitsRequest) -> Result<v1::PauseCommitsResponse, CallError> {
        let send = |channel, request| async move { PointsClient::new(channel).pause_commits(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    pub async fn resume_commits(
        &self,
        request: v1::ResumeCommitsRequest,
    ) -> Result<v1::ResumeCommitsResponse, CallError> {
        let send = |channel, request| async move { PointsClient::new(channel).resume_commits(request).await };
        self.caller.call(self.deadline, request, send, Ok).await
    }

    pub async fn record_point(&self, request: v1::RecordPointRequest) -> Result<(), CallError> {
        let send = |channel, request| async move { PointsClient::new(channel).record_point(request).await };
        self.caller.call(self.deadline, request, send, |_| Ok(())).await
    }
}
