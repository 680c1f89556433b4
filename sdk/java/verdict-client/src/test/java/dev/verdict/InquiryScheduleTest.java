package dev.verdict;

import static org.junit.jupiter.api.Assertions.assertEquals;

import dev.verdict.v1.BranchId;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;

class InquiryScheduleTest {
    @Test
    void aBranchWaitsAsLongAsTheClusterAsks() {
        BranchId waiting = Recorder.id(Xids.next(), 1);
        BranchId other = Recorder.id(Xids.next(), 1);
        List<BranchId> both = List.of(waiting, other);
        InquirySchedule schedule = new InquirySchedule();
        assertEquals(Map.of(), schedule.update(both, 0));
        assertEquals(Map.of(waiting, 3000L, other, 3000L), schedule.update(both, 3000));
        schedule.postpone(waiting, 600_000);
        assertEquals(Map.of(other, 599_999L), schedule.update(both, 599_999));
        assertEquals(Map.of(waiting, 600_000L), schedule.update(List.of(waiting), 600_000));
    }
}
