package dev.verdict.program;

import com.google.gson.annotations.SerializedName;
import java.util.List;

/** A step, or the body of a request. Most fields are null. */
record Step(
        String sql,
        List<Step> local,
        List<Step> atomic,
        String call,
        List<Step> steps,
        Integer tries,
        Integer attempts,
        @SerializedName("timeout_ms") Integer timeoutMs,
        @SerializedName("sleep_ms") Integer sleepMs,
        String fail,
        Integer status,
        @SerializedName("catch") boolean isCaught) {
}
