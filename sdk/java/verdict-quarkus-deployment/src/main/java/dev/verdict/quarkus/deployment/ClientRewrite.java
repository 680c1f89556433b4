package dev.verdict.quarkus.deployment;

import org.objectweb.asm.ClassVisitor;
import org.objectweb.asm.MethodVisitor;
import org.objectweb.asm.Opcodes;

/** Makes Quarkus's {@code ClientBuilder} call {@code ListedClients.addFilter}. A plain client has no listeners. */
final class ClientRewrite extends Rewrite {
    static final String CLASS = "org.jboss.resteasy.reactive.client.impl.ClientBuilderImpl";
    private static final String HOOK = "dev/verdict/quarkus/internal/rest/ListedClients";

    ClientRewrite(ClassVisitor next) {
        super(next);
    }

    @Override
    public MethodVisitor visitMethod(int access, String name, String descriptor, String signature, String[] thrown) {
        MethodVisitor next = super.visitMethod(access, name, descriptor, signature, thrown);
        if (!name.equals("build") || (access & Opcodes.ACC_BRIDGE) != 0) {
            return next;
        }
        return new MethodVisitor(api, next) {
            @Override
            public void visitCode() {
                super.visitCode();
                super.visitVarInsn(Opcodes.ALOAD, 0);
                super.visitMethodInsn(Opcodes.INVOKESTATIC, HOOK, "addFilter",
                        "(Ljakarta/ws/rs/client/ClientBuilder;)V", false);
                countChange();
            }
        };
    }
}
