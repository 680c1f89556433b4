package dev.verdict.clinic;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.util.Set;
import java.util.TreeSet;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.springframework.asm.ClassReader;
import org.springframework.asm.ClassVisitor;
import org.springframework.asm.Handle;
import org.springframework.asm.MethodVisitor;
import org.springframework.asm.SpringAsmInfo;
import org.springframework.asm.Type;
import org.springframework.core.io.Resource;
import org.springframework.core.io.support.PathMatchingResourcePatternResolver;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** The starter is compiled with one Hibernate. Each method and field that it uses must exist in this one. */
class LinkageTest {
    private record Call(String owner, String name, String descriptor) {
        boolean exists() {
            Class<?> type = ClassUtils.resolveClassName(owner.replace('/', '.'), null);
            if (!descriptor.startsWith("(")) {
                return Stream.of(type.getFields()).anyMatch(
                        each -> each.getName().equals(name) && Type.getDescriptor(each.getType()).equals(descriptor));
            }
            if (name.equals("<init>")) {
                return Stream.of(type.getDeclaredConstructors())
                        .anyMatch(each -> Type.getConstructorDescriptor(each).equals(descriptor));
            }
            return Stream.concat(Stream.of(type.getMethods()), Stream.of(ReflectionUtils.getAllDeclaredMethods(type)))
                    .anyMatch(each -> each.getName().equals(name) && Type.getMethodDescriptor(each).equals(descriptor));
        }
    }

    private final Set<String> missing = new TreeSet<>();
    private int checked;

    private void check(Call call) {
        if (call.owner.startsWith("org/hibernate/")) {
            checked++;
            if (!call.exists()) {
                missing.add(call.toString());
            }
        }
    }

    private final class Calls extends MethodVisitor {
        Calls() {
            super(SpringAsmInfo.ASM_VERSION);
        }

        @Override
        public void visitMethodInsn(int opcode, String owner, String name, String descriptor, boolean isInterface) {
            check(new Call(owner, name, descriptor));
        }

        @Override
        public void visitFieldInsn(int opcode, String owner, String name, String descriptor) {
            check(new Call(owner, name, descriptor));
        }

        @Override
        public void visitInvokeDynamicInsn(String name, String descriptor, Handle bootstrap, Object... arguments) {
            for (Object argument : arguments) {
                if (argument instanceof Handle reference) {
                    check(new Call(reference.getOwner(), reference.getName(), reference.getDesc()));
                }
            }
        }
    }

    @Test
    void eachMemberExists() throws IOException {
        for (Resource each : new PathMatchingResourcePatternResolver()
                .getResources("classpath*:dev/verdict/spring/*.class")) {
            new ClassReader(each.getContentAsByteArray()).accept(new ClassVisitor(SpringAsmInfo.ASM_VERSION) {
                @Override
                public MethodVisitor visitMethod(int access, String name, String type, String generic, String[] all) {
                    return new Calls();
                }
            }, 0);
        }
        assertTrue(checked > 50);
        assertEquals(Set.of(), missing);
    }
}
