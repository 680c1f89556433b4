package dev.verdict.quarkus.deployment;

import dev.verdict.quarkus.VerdictConfig;
import dev.verdict.quarkus.internal.VerdictBeans;
import dev.verdict.quarkus.internal.VerdictRecorder;
import io.quarkus.arc.deployment.AdditionalBeanBuildItem;
import io.quarkus.arc.deployment.UnremovableBeanBuildItem;
import io.quarkus.deployment.annotations.BuildStep;
import io.quarkus.deployment.annotations.ExecutionTime;
import io.quarkus.deployment.annotations.Produce;
import io.quarkus.deployment.annotations.Record;
import io.quarkus.deployment.builditem.AdditionalIndexedClassesBuildItem;
import io.quarkus.deployment.builditem.BytecodeTransformerBuildItem;
import io.quarkus.deployment.builditem.FeatureBuildItem;
import io.quarkus.narayana.jta.deployment.NarayanaInitBuildItem;
import java.util.stream.Stream;

/** Replaces the pools of Quarkus and the log of Narayana. */
public class VerdictSteps {
    @BuildStep
    FeatureBuildItem feature() {
        return new FeatureBuildItem("verdict");
    }

    @BuildStep
    AdditionalIndexedClassesBuildItem properties() {
        return new AdditionalIndexedClassesBuildItem(Stream.of(VerdictConfig.class, VerdictConfig.TlsFiles.class,
                VerdictConfig.Database.class).map(Class::getName).toArray(String[]::new));
    }

    @BuildStep
    AdditionalBeanBuildItem beans() {
        return AdditionalBeanBuildItem.unremovableOf(VerdictBeans.class);
    }

    @BuildStep
    UnremovableBeanBuildItem keepProperties() {
        return UnremovableBeanBuildItem.beanTypes(VerdictConfig.class);
    }

    @BuildStep
    BytecodeTransformerBuildItem pools() {
        return new BytecodeTransformerBuildItem(PoolRewrite.CLASS, (_, next) -> new PoolRewrite(next));
    }

    /** Whatever may begin a transaction waits for this item. */
    @BuildStep
    @Record(ExecutionTime.RUNTIME_INIT)
    @Produce(NarayanaInitBuildItem.class)
    void prepare(VerdictRecorder recorder) {
        recorder.prepareForTransactions();
    }
}
