package dev.verdict.differential;

import com.google.gson.annotations.SerializedName;
import java.sql.Connection;
import java.util.List;

/** One run of a program, as the harness sends it. */
record Request(String stack, int run, Database database, Second second, String queue, Setup setup, List<Step> steps,
        String end, List<Use> afterwards) {
    record Database(String kind, String url, String resource) {
    }

    record Second(String url, String resource, String sql, @SerializedName("is_first") boolean isFirst) {
    }

    record Setting(String way, String level) {
    }

    record Setup(Setting isolation, @SerializedName("read_only") Setting readOnly, boolean guard) {
        /** The JDBC constant, or null if the level is not set in this way. */
        Integer isolationBy(String way) {
            if (isolation == null || !isolation.way().equals(way)) {
                return null;
            }
            return switch (isolation.level()) {
                case "READ COMMITTED" -> Connection.TRANSACTION_READ_COMMITTED;
                case "REPEATABLE READ" -> Connection.TRANSACTION_REPEATABLE_READ;
                case "SERIALIZABLE" -> Connection.TRANSACTION_SERIALIZABLE;
                default -> throw new IllegalArgumentException("there is no level " + isolation.level());
            };
        }

        boolean isReadOnlyBy(String way) {
            return readOnly != null && readOnly.way().equals(way);
        }
    }

    record Step(@SerializedName("do") String action, String text, boolean ignore, int n, List<Step> steps,
            boolean fail) {
    }

    record Use(boolean begin, List<Step> steps, String end) {
    }

    boolean isBranch() {
        return second != null;
    }
}
