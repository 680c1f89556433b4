package clinic.boot3;

import static org.mockito.Mockito.when;
import static org.springframework.test.web.servlet.request.MockMvcRequestBuilders.get;
import static org.springframework.test.web.servlet.result.MockMvcResultMatchers.jsonPath;

import clinic.Owner;
import clinic.Owners;
import java.util.Optional;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.autoconfigure.web.servlet.WebMvcTest;
import org.springframework.test.context.bean.override.mockito.MockitoBean;
import org.springframework.test.web.servlet.MockMvc;

@WebMvcTest
class OwnerControllerTest {
    @MockitoBean
    private Owners owners;

    @Test
    void showsOwner(@Autowired MockMvc web) throws Exception {
        when(owners.findByName("Eve")).thenReturn(Optional.of(new Owner("Eve", "Kit")));
        web.perform(get("/owners/Eve")).andExpect(jsonPath("$.pets[0].name").value("Kit"));
    }
}
