package dev.verdict.quarkus.deployment;

import dev.verdict.quarkus.internal.VerdictRecorder;
import io.quarkus.arc.deployment.SynthesisFinishedBuildItem;
import io.quarkus.arc.deployment.SyntheticBeansRuntimeInitBuildItem;
import io.quarkus.arc.processor.BeanInfo;
import io.quarkus.datasource.common.runtime.DataSourceUtil;
import io.quarkus.deployment.annotations.BuildStep;
import io.quarkus.deployment.annotations.Consume;
import io.quarkus.deployment.annotations.ExecutionTime;
import io.quarkus.deployment.annotations.Produce;
import io.quarkus.deployment.annotations.Record;
import io.quarkus.deployment.builditem.ServiceStartBuildItem;
import org.jboss.jandex.DotName;

/** Finds the reactive pools that Quarkus makes for data sources. Hibernate Reactive uses them too. */
public class ReactiveSteps {
    private static final DotName POOL = DotName.createSimple("io.vertx.sqlclient.Pool");
    private static final DotName NAME = DotName.createSimple("io.quarkus.reactive.datasource.ReactiveDataSource");

    @BuildStep
    @Record(ExecutionTime.RUNTIME_INIT)
    @Consume(SyntheticBeansRuntimeInitBuildItem.class)
    @Produce(ServiceStartBuildItem.class)
    void checkPools(VerdictRecorder recorder, SynthesisFinishedBuildItem beans) {
        for (BeanInfo pool : beans.beanStream().syntheticBeans().withBeanType(POOL)) {
            String source = pool.getQualifier(NAME).map(name -> name.value().asString())
                    .orElse(DataSourceUtil.DEFAULT_DATASOURCE_NAME);
            recorder.checkReactivePool(pool.getIdentifier(), source);
        }
    }
}
